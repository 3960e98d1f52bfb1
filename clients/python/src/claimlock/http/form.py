"""Fingerprints multipart forms by their content, because clients choose a new boundary for every retry."""

import logging
import re
from collections.abc import Iterable
from functools import cache, partial
from hashlib import sha256
from typing import IO
from urllib.parse import unquote_to_bytes

import python_multipart
from python_multipart import MultipartParser
from python_multipart.multipart import parse_options_header

MULTIPART = "multipart/form-data"

_MAX_PARTS = 10_000
_MAX_HEADERS = 32
_MAX_HEADER_BYTES = 16 * 1024
_CHUNK = 64 * 1024
_PARAMETER = re.compile(rb';\s*([\w*-]+)=(?:"((?:[^"\\]|\\.)*)"|([^\s";]+))\s*')


class _Part:
    def __init__(self, name: bytes, filename: bytes = b"", content_type: bytes = b"") -> None:
        media_type = (content_type.partition(b";")[0].strip().lower() or b"text/plain") if filename else b""
        self.name = sha256(name).digest()
        self.file = sha256(filename).digest() + sha256(media_type).digest()
        self.content = sha256()


def _digest(parts: list[_Part]) -> bytes | None:
    digest = sha256(MULTIPART.encode())
    for part in sorted(parts, key=lambda part: part.name):
        digest.update(part.name + part.file + part.content.digest())
    return digest.digest() if parts else None


def parsed_form_digest(
    fields: Iterable[tuple[str, str]], files: Iterable[tuple[str, str | None, str | None, IO[bytes]]]
) -> bytes | None:
    """The digest of a form that the framework has parsed, or None if its content is gone.

    Each file is its field name, filename, content type and stream.
    """
    parts = []
    for name, value in fields:
        parts.append(_Part(name.encode()))
        parts[-1].content.update(value.encode())
    try:
        for name, filename, content_type, stream in files:
            parts.append(_Part(name.encode(), (filename or "").encode(), (content_type or "").encode()))
            position = stream.tell()
            stream.seek(0)
            while chunk := stream.read(_CHUNK):
                parts[-1].content.update(chunk)
            stream.seek(position)
    except OSError, ValueError, AttributeError:
        # The file is closed, or an upload handler sent it elsewhere.
        return None
    return _digest(parts)


@cache
def _warn_if_vulnerable(version: str) -> None:
    """pip lets a later install go below our minimum. This logs, since a warning would fail requests under -W error."""
    if (release := re.match(r"0\.0\.(\d+)", version)) and int(release[1]) < 31:
        logging.getLogger("claimlock.http").warning(
            "python-multipart %s parses request bodies and has known vulnerabilities: upgrade to 0.0.31 or later",
            version,
        )


class FormHasher:
    """Hashes a multipart body as it arrives. Gives up on a form whose digest might omit some of its content."""

    def __init__(self, content_type: str) -> None:
        _warn_if_vulnerable(getattr(python_multipart, "__version__", ""))
        self._parts: list[_Part] = []
        self._headers: dict[bytes, bytes] = {}
        self._name, self._value = bytearray(), bytearray()
        self._empty_filename = False
        self._complete = False
        self._parser: MultipartParser | None
        try:
            self._parser = MultipartParser(
                parse_options_header(content_type)[1][b"boundary"],
                {
                    "on_header_field": partial(self._on_header_data, self._name),
                    "on_header_value": partial(self._on_header_data, self._value),
                    "on_header_end": self._on_header_end,
                    "on_headers_finished": self._on_headers_finished,
                    "on_part_data": self._on_part_data,
                    "on_end": self._on_end,
                },
            )
        except KeyError, ValueError:
            self._parser = None

    def feed(self, chunk: bytes) -> None:
        """Parses the next bytes of the body."""
        if self._parser is not None:
            try:
                self._parser.write(chunk)
            except ValueError:
                self._parser = None

    def digest(self) -> bytes | None:
        """None if the body must be compared byte for byte."""
        return _digest(self._parts) if self._parser is not None and self._complete else None

    def _on_header_data(self, target: bytearray, data: bytes, start: int, end: int) -> None:
        target += data[start:end]
        if len(target) > _MAX_HEADER_BYTES:
            raise ValueError("part header too long")

    def _on_header_end(self) -> None:
        name = bytes(self._name).lower()
        if name in self._headers or len(self._headers) == _MAX_HEADERS:
            raise ValueError("repeated or too many part headers")
        self._headers[name] = bytes(self._value).strip()
        self._name.clear()
        self._value.clear()

    def _on_headers_finished(self) -> None:
        headers, self._headers = self._headers, {}
        if len(self._parts) == _MAX_PARTS:
            raise ValueError("too many parts")
        if headers.get(b"content-transfer-encoding", b"binary").lower() not in (b"binary", b"7bit", b"8bit"):
            raise ValueError("encoded part")
        name, filename = _disposition(headers.get(b"content-disposition", b""))
        self._empty_filename = filename == b""
        self._parts.append(_Part(name, filename or b"", headers.get(b"content-type", b"")))

    def _on_part_data(self, data: bytes, start: int, end: int) -> None:
        if self._empty_filename and end > start:
            raise ValueError("an unnamed file would have the digest of a field")
        self._parts[-1].content.update(data[start:end])

    def _on_end(self) -> None:
        self._complete = True


def _disposition(header: bytes) -> tuple[bytes, bytes | None]:
    """A part's name and filename. ``parse_options_header`` would drop ``filename*``, duplicates and Windows paths."""
    found = _PARAMETER.findall(header)
    parameters = {key.lower(): bare or re.sub(rb'\\([\\"])', rb"\1", quoted) for key, quoted, bare in found}
    if _PARAMETER.sub(b"", header).strip(b" ;").lower() != b"form-data" or len(parameters) != len(found):
        raise ValueError("malformed Content-Disposition")
    filename = parameters.get(b"filename")
    # .NET repeats every filename in this form.
    extended = parameters.pop(b"filename*", None)
    if extended is not None and (extended[:7].lower(), unquote_to_bytes(extended[7:])) != (b"utf-8''", filename):
        raise ValueError("ambiguous filename")
    if not parameters.get(b"name") or any(b"*" in key for key in parameters):
        raise ValueError("missing or encoded name")
    return parameters[b"name"], filename
