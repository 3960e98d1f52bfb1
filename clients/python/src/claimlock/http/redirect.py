"""Routing redirects: a 307 or 308 that sends a request, with its key, to the URL that will handle it.

That URL binds the key to another operation. The redirect is therefore stored under a key of its own, so that a retry
of the first request can follow it to the replay.
"""

import hashlib
from contextlib import suppress
from dataclasses import replace
from typing import Any
from urllib.parse import unquote_to_bytes, urljoin, urlsplit

from .. import outcome
from ..errors import ClaimlockError
from ..request import Effect, OnLeaseOver, Request, Response
from .client_adapter import ClientAdapter

STATUSES = (307, 308)


def _parts(url: str) -> dict[str, object]:
    split = urlsplit(url)
    path = unquote_to_bytes(split.path)
    return {
        "origin": (split.scheme, split.hostname, split.port or (443 if split.scheme == "https" else 80)),
        "resource": (path.removesuffix(b"/"), unquote_to_bytes(split.query)),
        "slash": path.endswith(b"/"),
    }


def _locations(response: Response) -> list[bytes]:
    return [value for name, value in response.headers if name.lower() == "location"]


def _changes(url: str, response: Response) -> set[str]:
    """The parts of the URL that the redirect changes. Empty unless it has one valid Location."""
    try:
        (location,) = _locations(response)
        old, new = _parts(url), _parts(urljoin(url, location.decode()))
    except ValueError:
        return set()
    return {part for part in old if old[part] != new[part]} | ({"fragment"} if b"#" in location else set())


def is_routing(url: str, response: Response) -> bool:
    """Any other 307 may follow the work, because it is the default redirect of several frameworks."""
    return response.status == 308 or set() < _changes(url, response) <= {"origin", "slash"}


def _derived(request: Request) -> Request:
    digest = hashlib.sha256(f"{request.key}\n{request.operation}".encode()).hexdigest()
    return replace(request, key=f"redirect:{digest}", token=None, wait=0.0, on_lease_over=OnLeaseOver.TAKE_OVER)


async def store(client: ClientAdapter[Any], request: Request, url: str, response: Response) -> None:
    """Stores a redirect that changes the operation. If this fails, retries get 422."""
    if _changes(url, response) & {"resource", "slash"}:
        with suppress(ClaimlockError):
            # Any wait exempts the call from load shedding.
            if isinstance(attempt := await client.begin(replace(_derived(request), wait=0.001)), outcome.Claimed):
                stored = Response(response.status, [("location", _locations(response)[0])])
                await client.complete(attempt.claim, stored, request.response_retention)


async def find(client: ClientAdapter[Any], request: Request) -> outcome.Replay | None:
    """Returns the redirect that the same request received earlier."""
    match attempt := await client.begin(_derived(request)):
        case outcome.Replay(Response(status=status)) if status in STATUSES:
            return attempt
        case outcome.Claimed(claim):
            with suppress(ClaimlockError):
                await client.abandon(claim, Effect.NONE, "no stored redirect")
    return None
