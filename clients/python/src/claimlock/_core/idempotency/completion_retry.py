"""Retries storing a finished result in the background. Runs on the core's loop."""

import asyncio
import logging
import random
from collections.abc import Iterator
from typing import TYPE_CHECKING

from ...errors import CallFailed, LeaseLost

if TYPE_CHECKING:
    from ..handles import ClaimCore

_log = logging.getLogger("claimlock")

# In seconds.
GIVE_UP_AFTER = 600.0
_INITIAL_BACKOFF = 0.25
_MAX_BACKOFF = 10.0
_MAX_BACKOFF_ON_CLOSE = 1.0


def backoff(longest: float) -> Iterator[float]:
    """The pauses between tries, in seconds: exponential, with jitter."""
    pause = min(_INITIAL_BACKOFF, longest)
    while True:
        yield pause * random.uniform(0.5, 1.0)
        pause = min(2 * pause, longest)


async def store(claim: ClaimCore, max_backoff: float = _MAX_BACKOFF) -> None:
    """Retries Complete for up to ten minutes, until it succeeds or the claim is lost. Renewals continue."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + GIVE_UP_AFTER
    pauses = backoff(max_backoff)
    while loop.time() < deadline:
        try:
            return await claim.store()
        except LeaseLost as lost:
            return _log.warning("the result of %s could not be stored: %s", claim.what, lost)
        except CallFailed as failed:
            _log.debug("the result of %s could not be stored yet: %s", claim.what, failed)
        await asyncio.sleep(next(pauses))
    _log.error("the result of %s could not be stored for ten minutes", claim.what)
    # Let the lease expire, so that on_lease_over applies.
    claim.leave()


async def store_on_close(claim: ClaimCore) -> None:
    """Like ``store``, with a shorter backoff. The closing client cancels it after a timeout."""
    try:
        await store(claim, _MAX_BACKOFF_ON_CLOSE)
    except asyncio.CancelledError:
        _log.error("the result of %s was not stored: the client closed before the server responded", claim.what)
        raise
