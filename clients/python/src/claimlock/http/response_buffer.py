"""The body of a response on its way out, held until its claim is completed."""

from __future__ import annotations


class ResponseWithheld(Exception):
    """The end of a response whose beginning was sent is withheld, since its claim could not be completed. It is raised
    into the server, which breaks the connection off, so that the client does not take what it has for the whole."""


class Outgoing:
    """Holds a body back as long as it fits the limit, and its last chunk where it does not: so nobody has the whole
    response before the service has the claim's completion, in bounded memory."""

    def __init__(self, limit: int) -> None:
        self.whole = True
        """Whether all of the body is still here."""
        self._limit = limit
        self._held = bytearray()

    def add(self, chunk: bytes | bytearray | memoryview) -> bytes:
        """Takes the next chunk. Returns what may be sent now, which may be nothing."""
        if not chunk:
            return b""
        if self.whole and len(self._held) + len(chunk) <= self._limit:
            self._held += chunk
            return b""
        self.whole = False
        free, self._held = bytes(self._held), bytearray(chunk)
        return free

    def rest(self) -> bytes:
        """What was held back until now: the whole body, or its last chunk."""
        return bytes(self._held)
