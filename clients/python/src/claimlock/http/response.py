"""Filters response headers for storage and rebuilds responses for replay."""

from collections.abc import Callable, Iterable
from dataclasses import replace

from .._core.idempotency.credentials import CREDENTIAL_HEADERS
from ..request import Response

#: A header's name and value.
type Header = tuple[str, bytes]
#: Receives a lowercase header name and the default decision. Returns whether to store the header.
type HeaderFilter = Callable[[str, bool], bool]

REPLAYED = "Idempotency-Replayed"

# Hop-by-hop (RFC 9110, section 7.6.1) or regenerated headers. A filter cannot override this.
_NEVER_STORED = frozenset(
    {
        "connection",
        "keep-alive",
        "proxy-authenticate",
        "proxy-authorization",
        "proxy-connection",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
        "content-length",
        REPLAYED.lower(),
    }
)
# Valid only for the first response, so stored only if a filter keeps them.
_OMITTED_BY_DEFAULT = CREDENTIAL_HEADERS | {"date"}
# The gateway's own record of the request's host.
_GATEWAY_HOST = "claimlock-host-sha256"


def stored_headers(headers: Iterable[Header], keep: HeaderFilter | None = None) -> list[Header]:
    """Returns the headers to store, in order."""
    headers = list(headers)
    hop_by_hop = _named_by_connection(headers)
    stored = []
    for name, value in headers:
        lower = name.lower()
        if lower in _NEVER_STORED or lower in hop_by_hop:
            continue
        wanted = lower not in _OMITTED_BY_DEFAULT
        if keep is not None:
            wanted = keep(lower, wanted)
        if wanted:
            stored.append((name, value))
    return stored


def _named_by_connection(headers: Iterable[Header]) -> set[str]:
    return {
        name.strip().lower()
        for header, value in headers
        if header.lower() == "connection"
        for name in value.decode("latin-1").split(",")
    }


def sized(response: Response) -> Response:
    """Sets Content-Length if the status allows a body."""
    headers = [header for header in response.headers if header[0].lower() != "content-length"]
    if has_content(response.status):
        headers.append(("Content-Length", b"%d" % len(response.body)))
    return replace(response, headers=headers)


def replayed(response: Response, keep: HeaderFilter | None) -> Response:
    """Prepares a stored response for replay. Another version or layer may have stored a credential in it."""
    headers = [header for header in response.headers if _is_replayed(header[0].lower(), keep)]
    return sized(replace(response, headers=[*headers, (REPLAYED, b"true")]))


def _is_replayed(name: str, keep: HeaderFilter | None) -> bool:
    if name in CREDENTIAL_HEADERS:
        return keep is not None and keep(name, False)
    return name != _GATEWAY_HOST


def is_cors(name: str) -> bool:
    """Whether this is a CORS header."""
    return name.lower().startswith("access-control-")


def without_cors(response: Response) -> Response:
    """Removes the CORS headers."""
    return replace(response, headers=[header for header in response.headers if not is_cors(header[0])])


def with_cors(response: Response, current: list[Header]) -> Response:
    """Replaces the response's CORS headers with those that were set for the current request, if there are any."""
    if not (cors := [header for header in current if is_cors(header[0])]):
        return response
    kept = without_cors(response).headers
    varies = [value for name, value in kept if name.lower() == "vary"]
    cors += [(name, value) for name, value in current if name.lower() == "vary" and value not in varies]
    return replace(response, headers=[*kept, *cors])


def has_content(status: int) -> bool:
    """Whether this status allows a body (RFC 9110, section 6.4.1)."""
    return not (100 <= status < 200 or status in (204, 304))


def binary_headers(headers: Iterable[tuple[str, str]]) -> list[Header]:
    """Converts WSGI headers for storage."""
    return [(name, value.encode("latin-1")) for name, value in headers]


def text_headers(headers: Iterable[Header]) -> list[tuple[str, str]]:
    """Converts stored headers for WSGI."""
    return [(name, value.decode("latin-1")) for name, value in headers]
