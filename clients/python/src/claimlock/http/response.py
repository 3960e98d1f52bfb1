"""What of a response is stored, and how one is made whole again."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import TypeAlias

from ..request import Response

#: A header's name and value.
Header: TypeAlias = tuple[str, bytes]
#: Asked for each header of a response that is about to be stored: its name in lower case, and whether it is stored
#: unless told otherwise. Says whether it is.
HeaderFilter: TypeAlias = Callable[[str, bool], bool]

REPLAYED = "Idempotency-Replayed"

# Of one connection (RFC 9110, section 7.6.1), or made anew for each response: never stored, whatever a filter says.
_OF_THE_CONNECTION = frozenset(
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
# Right for the first response alone: not stored unless a filter keeps them.
_OF_THE_MOMENT = frozenset({"set-cookie", "date"})


def stored_headers(headers: Iterable[Header], keep: HeaderFilter | None = None) -> list[Header]:
    """Those headers of a response that are stored, in order."""
    headers = list(headers)
    never = _OF_THE_CONNECTION | _named_by_connection(headers)
    stored = []
    for name, value in headers:
        lower = name.lower()
        if lower in never:
            continue
        wanted = lower not in _OF_THE_MOMENT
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
    """The response with its Content-Length, where one belongs."""
    headers = [header for header in response.headers if header[0].lower() != "content-length"]
    if has_content(response.status):
        headers.append(("Content-Length", b"%d" % len(response.body)))
    return replace(response, headers=headers)


def replayed(response: Response) -> Response:
    """A stored response as it is sent again."""
    return sized(replace(response, headers=[*response.headers, (REPLAYED, b"true")]))


def has_content(status: int) -> bool:
    """Whether a response of this status has a body at all (RFC 9110, section 6.4.1)."""
    return not (100 <= status < 200 or status in (204, 304))


def binary_headers(headers: Iterable[tuple[str, str]]) -> list[Header]:
    """Converts WSGI headers for storage."""
    return [(name, value.encode("latin-1")) for name, value in headers]


def text_headers(headers: Iterable[Header]) -> list[tuple[str, str]]:
    """Converts stored headers for WSGI."""
    return [(name, value.decode("latin-1")) for name, value in headers]
