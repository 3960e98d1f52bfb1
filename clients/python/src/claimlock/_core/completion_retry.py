"""A result that could not be stored when its work was done, and is stored at last. On the core's loop."""

from __future__ import annotations

import asyncio
import logging
import random
from typing import TYPE_CHECKING

from ..errors import CallFailed, LeaseLost

if TYPE_CHECKING:
    from .handles import ClaimCore

_log = logging.getLogger("claimlock")

# In seconds.
_GIVE_UP_AFTER = 600.0
_FIRST_PAUSE = 0.25
_LONGEST_PAUSE = 10.0
_LONGEST_PAUSE_AT_THE_END = 1.0


async def store(claim: ClaimCore, longest_pause: float = _LONGEST_PAUSE) -> None:
    """Goes on completing a claim, which is kept alive meanwhile: until it is stored or lost, or for ten minutes."""
    loop = asyncio.get_running_loop()
    give_up = loop.time() + _GIVE_UP_AFTER
    pause = min(_FIRST_PAUSE, longest_pause)
    while loop.time() < give_up:
        try:
            return await claim.store()
        except LeaseLost as lost:
            return _log.warning("the result of %s could not be stored: %s", claim.what, lost)
        except CallFailed as failed:
            _log.debug("the result of %s could not be stored yet: %s", claim.what, failed)
        await asyncio.sleep(pause * random.uniform(0.5, 1.0))
        pause = min(2 * pause, longest_pause)
    _log.error("the result of %s could not be stored for ten minutes", claim.what)
    # Its lease ends, and its policy decides.
    claim.leave()


async def store_before_the_end(claim: ClaimCore) -> None:
    """The same while its client is being closed, which cancels this when it has waited for long enough."""
    try:
        await store(claim, _LONGEST_PAUSE_AT_THE_END)
    except asyncio.CancelledError:
        _log.error("the result of %s is not stored: its client was closed before the service answered", claim.what)
        raise
