"""Reads requests from a WSGI environ, for Django, Flask and plain WSGI."""

from collections.abc import Mapping
from typing import IO, Any
from urllib.parse import quote, urlsplit

from .fingerprint import Content, operation_of
from .incoming import CUT_OFF, Fingerprints, Incoming, Unreadable, too_large
from .spool import Spool

_CHUNK = 64 * 1024


def incoming_of[R](request: R, environ: Mapping[str, Any], operation: str | None = None) -> Incoming[R]:
    """Describes a request without reading its body."""

    def header(name: str) -> list[bytes]:
        value = environ.get(_variable(name))
        return [] if value is None else [value.encode("latin-1")]

    if operation:
        return Incoming(request, operation, header)
    scheme, target = environ.get("wsgi.url_scheme", "http"), _target(environ)
    return Incoming(request, operation_of(environ["REQUEST_METHOD"], target), header, scheme=scheme, target=target)


def has_header(environ: Mapping[str, Any], name: str) -> bool:
    """Whether the request has this header, with any value."""
    return _variable(name) in environ


def _variable(header: str) -> str:
    return f"HTTP_{header.upper().replace('-', '_')}"


def _target(environ: Mapping[str, Any]) -> str:
    path = quote(environ.get("SCRIPT_NAME", "") + environ.get("PATH_INFO", ""), encoding="latin-1")
    query = environ.get("QUERY_STRING")
    return raw_target(environ) or (f"{path}?{query}" if query else path)


def raw_target(environ: Mapping[str, Any]) -> str | None:
    """``path?query`` as it was sent, if the server provides it."""
    # Non-standard keys: gunicorn sets RAW_URI; uWSGI, mod_wsgi and waitress set REQUEST_URI.
    sent: str | None = environ.get("RAW_URI") or environ.get("REQUEST_URI")
    if sent is None or sent.startswith("/"):
        return sent
    parts = urlsplit(sent)
    return f"{parts.path}?{parts.query}" if parts.query else parts.path


def content_length(environ: Mapping[str, Any]) -> int | None:
    """None if the header is absent or invalid."""
    value = str(environ.get("CONTENT_LENGTH", "")).strip()
    return int(value) if value.isdecimal() else None


def spool_body(
    environ: Mapping[str, Any], stream: IO[bytes], body: Spool, limit: int | None, *, terminated: bool = True
) -> Fingerprints | Unreadable:
    """Copies the stream into ``body``. Unless it is ``terminated``, reading past Content-Length would block."""
    content = Content(environ.get("CONTENT_TYPE", ""))
    expected = content_length(environ) or 0
    while limit is None or max(expected, body.size) <= limit:
        try:
            chunk = stream.read(_CHUNK if terminated else min(_CHUNK, expected - body.size))
        except OSError:
            return CUT_OFF
        if not chunk:
            body.rewind()
            return CUT_OFF if body.size < expected else content.fingerprints()
        content.feed(chunk)
        body.write(chunk)
    return too_large(limit)
