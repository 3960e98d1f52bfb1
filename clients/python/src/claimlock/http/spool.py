"""Buffers a request body, so that the application can read it after fingerprinting."""

import io
import tempfile
from typing import IO

_IN_MEMORY = 1024 * 1024
_CHUNK = 64 * 1024


class Spool:
    """A request body in memory, or in a temporary file if it exceeds 1 MiB."""

    def __init__(self) -> None:
        self.size = 0
        self.read_to_its_end = False
        # The owner closes it when the request ends.
        self.file: IO[bytes] = io.BytesIO()

    @property
    def on_disk(self) -> bool:
        """Whether reading and writing may block."""
        return self.size > _IN_MEMORY

    def write(self, chunk: bytes) -> None:
        """Appends a chunk, which may replace ``file``. A SpooledTemporaryFile would slow down every small request."""
        if self.size <= _IN_MEMORY < self.size + len(chunk):
            start, self.file = self.whole(), tempfile.TemporaryFile()  # noqa: SIM115
            self.file.write(start)
        self.size += len(chunk)
        self.file.write(chunk)

    def rewind(self) -> None:
        """Seeks to the start."""
        self.file.seek(0)
        self.read_to_its_end = False

    def read(self) -> bytes:
        """The next bytes, at most 64 KiB."""
        chunk = self.file.read(_CHUNK)
        self.read_to_its_end = self.file.tell() >= self.size
        return chunk

    def whole(self) -> bytes:
        """Returns the whole body without changing the read position."""
        position = self.file.tell()
        self.file.seek(0)
        try:
            return self.file.read()
        finally:
            self.file.seek(position)

    def close(self) -> None:
        """Frees the memory or the file."""
        self.file.close()
