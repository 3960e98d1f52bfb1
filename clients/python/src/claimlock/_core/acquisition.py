"""What asking for a claim and asking for a lock share: how long is waited."""

from __future__ import annotations

import asyncio
import uuid

from google.protobuf import duration_pb2

from ..request import Duration
from ..v1 import coordination_pb2 as pb
from .wire import FOR_EVER, from_wire, seconds, to_wire

# All in seconds. The longest that one call waits, by the service's rules; a longer wait is made of several. Between
# two that wait for a lock its place is lost.
LONGEST_WAIT = 60.0
LONGEST_WAIT_IN_TURN = 3600.0
# The pause between two questions, at least; with less time than this left nothing is asked again.
_SHORTEST_PAUSE = 0.01


def new_token() -> str:
    """One that nobody else has."""
    return str(uuid.uuid4())


def is_stale(since: float, granted: pb.Claimed | pb.LockAcquired) -> bool:
    """Whether so much of a lease may be over when its grant is heard of, ``since`` seconds after it was asked for, that
    what is left of it is to be asked for: by the same call with the same token, which is answered at once."""
    return since > from_wire(granted.lease_left) / 3


class Waiting:
    """How long is still waited."""

    def __init__(self, wait: Duration | None, longest_of_a_call: float) -> None:
        self._loop = asyncio.get_running_loop()
        self._until = self._loop.time() + (FOR_EVER if wait is None else min(seconds(wait), FOR_EVER))
        self._longest_of_a_call = longest_of_a_call
        # When the last call was made, and how long it was to wait.
        self._last: tuple[float, float] | None = None

    def _left(self) -> float:
        return max(self._until - self._loop.time(), 0.0)

    def is_over(self) -> bool:
        return self._left() < _SHORTEST_PAUSE

    def of_a_call(self) -> duration_pb2.Duration | None:
        """What the next call, which is made now, is to wait. The first does not, so that what is waited for is known at
        once."""
        wait = 0.0 if self._last is None else min(self._left(), self._longest_of_a_call)
        self._last = (self._loop.time(), wait)
        return to_wire(wait) if wait > 0 else None

    async def pause(self, retry_after: float) -> None:
        """The pause before the next call, as the answer to the last one asks for it: none after a call that waited,
        or after one that was not to."""
        if self._last is not None:
            sent, wait = self._last
            if self._loop.time() - sent >= wait / 2:
                return
        await asyncio.sleep(min(max(retry_after, _SHORTEST_PAUSE), self._left()))
