"""Decodes a stored response for a retry that does not accept its Content-Encoding."""

import gzip
import io
import logging
import re
import zlib
from dataclasses import replace
from importlib import import_module
lazy from compression import zstd

from ..request import Response

_log = logging.getLogger("claimlock.http")

MAX_DECODED = 64 * 1024 * 1024
_ENCODED_ONLY = frozenset({"content-encoding", "content-digest", "repr-digest", "digest", "content-md5"})
_REFUSED = re.compile(r";\s*q\s*=\s*0(\.0*)?\s*(;|$)")


def negotiate(response: Response, accept_encoding: str | None) -> Response:
    """Returns the response decoded if that is necessary and possible. The caller sets Content-Length."""
    codings = [coding for coding in _header_items(response, "content-encoding") if coding != "identity"]
    if not codings or (accept_encoding is None and "accept-encoding" not in _header_items(response, "vary")):
        return response
    accepted = {item.partition(";")[0].strip(): not _REFUSED.search(item) for item in _items(accept_encoding or "")}
    if all(accepted.get(coding, accepted.get("*")) for coding in codings):
        return response
    body = response.body
    try:
        for coding in reversed(codings):
            body, complete = _decode(coding, body, MAX_DECODED + 1)
            if not complete or len(body) > MAX_DECODED:
                raise ValueError(f"the body is truncated or exceeds {MAX_DECODED} bytes")
    except Exception as error:  # Each codec has its own error types.
        _log.warning("replaying a response as stored: cannot decode %s: %s", ", ".join(codings), error)
        return response
    headers = [
        (name, b"W/" + value if name.lower() == "etag" and not value.startswith(b"W/") else value)
        for name, value in response.headers
        if name.lower() not in _ENCODED_ONLY
    ]
    return replace(response, headers=headers, body=body)


def _decode(coding: str, body: bytes, limit: int) -> tuple[bytes, bool]:
    """Stops after about ``limit`` bytes. A truncated input raises or is returned with False."""
    match coding:
        case "gzip":
            return gzip.GzipFile(fileobj=io.BytesIO(body)).read(limit), True
        case "zstd":
            return zstd.ZstdFile(io.BytesIO(body)).read(limit), True
        case "deflate":
            # Some servers omit the zlib header.
            inflater = zlib.decompressobj(zlib.MAX_WBITS if body[0] & 0x0F == zlib.DEFLATED else -zlib.MAX_WBITS)
            return inflater.decompress(body, limit), inflater.eof
        case "br":
            decoder = import_module("brotli").Decompressor()
            return decoder.process(body, output_buffer_limit=limit), decoder.is_finished()
    raise ValueError("unsupported encoding")


def _header_items(response: Response, header: str) -> list[str]:
    return _items(",".join(value.decode("latin-1") for name, value in response.headers if name.lower() == header))


def _items(header: str) -> list[str]:
    return [item.strip() for item in header.lower().replace("x-gzip", "gzip").split(",") if item.strip()]
