"""Tokens and wait budgets for acquiring claims and locks."""

import asyncio
import uuid

from google.protobuf import duration_pb2

from ...request import Duration, LockRequest
from ...v1 import coordination_pb2 as pb
from ..transport.wire import FOREVER, from_wire, seconds, to_wire

# The server's limits on one call's wait, in seconds. Longer waits use several calls, and a lock waiter loses its queue
# position between them.
MAX_CLAIM_WAIT = 60.0
MAX_LOCK_WAIT = 3600.0
# Minimum delay between calls. With less time left, the wait ends.
_MIN_DELAY = 0.01
# Seconds for a holder that was cut off to stop. Detecting a broken connection takes up to five more.
_LOCK_DELAY = 5.0
_LOCK_DELAY_ON_CLOSE = 10.0


def new_token() -> str:
    """Returns a random token."""
    return str(uuid.uuid4())


def set_default_lock_delay(message: pb.AcquireLockRequest, lock: LockRequest) -> None:
    """The server may reduce this delay or not know it, so the client's own timers must not count on it."""
    if lock.renew and lock.lock_delay is None:
        message.default_lock_delay.CopyFrom(to_wire(_LOCK_DELAY_ON_CLOSE if lock.end_on_close else _LOCK_DELAY))


def is_stale(since: float, granted: pb.Claimed | pb.LockAcquired) -> bool:
    """Whether over a third of the lease may have elapsed, ``since`` seconds after the request was sent.

    If so, the caller resends the request with the same token, which immediately returns the remaining lease.
    """
    return since > from_wire(granted.lease_left) / 3


class WaitBudget:
    """Splits the total wait time across calls."""

    def __init__(self, wait: Duration | None, max_per_call: float) -> None:
        self._loop = asyncio.get_running_loop()
        self._until = self._loop.time() + (FOREVER if wait is None else min(seconds(wait), FOREVER))
        self._waits = wait is None or seconds(wait) > 0
        self._max_per_call = max_per_call
        # The last call's send time and requested wait.
        self._last: tuple[float, float] | None = None

    def _left(self) -> float:
        return max(self._until - self._loop.time(), 0.0)

    def end(self, is_granted: bool) -> float | None:
        """When the wait ends, or None if the next call is new work, which may be shed."""
        return 0.0 if is_granted else self._until if self._waits else None

    def is_exhausted(self) -> bool:
        return self._left() < _MIN_DELAY

    def next_wait(self) -> duration_pb2.Duration | None:
        """The wait for a call that is sent now. The first call does not wait, so it returns the current state."""
        wait = 0.0 if self._last is None else min(self._left(), self._max_per_call)
        self._last = (self._loop.time(), wait)
        return to_wire(wait) if wait > 0 else None

    async def pause(self, retry_after: float) -> None:
        """Sleeps for ``retry_after`` if the last call returned in less than half of its requested wait."""
        if self._last is not None:
            sent, wait = self._last
            if self._loop.time() - sent >= wait / 2:
                return
        await asyncio.sleep(min(max(retry_after, _MIN_DELAY), self._left()))
