"""Buffers a response body until its claim is completed."""


class ResponseWithheld(Exception):
    """The claim of a partly sent response could not be completed.

    The web server receives this exception and aborts the connection, so the client sees an incomplete response.
    """


class ResponseBuffer:
    """Buffers the whole body up to a limit, and only the last chunk beyond it.

    This bounds memory while ensuring that the client never has the full response before the claim is completed.
    """

    def __init__(self, limit: int) -> None:
        self.whole = True
        """Whether the entire body is still buffered."""
        self._limit = limit
        self._held = bytearray()

    def add(self, chunk: bytes | bytearray | memoryview) -> bytes:
        """Adds a chunk. Returns the bytes that can be sent now, if any."""
        if not chunk:
            return b""
        if self.whole and len(self._held) + len(chunk) <= self._limit:
            self._held += chunk
            return b""
        self.whole = False
        free, self._held = bytes(self._held), bytearray(chunk)
        return free

    def rest(self) -> bytes:
        """The buffered bytes: the whole body, or its last chunk."""
        return bytes(self._held)
