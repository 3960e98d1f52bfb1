"""The adaptive concurrency limit and the retry budget for new work. See docs/operations/memory-and-overload.md."""

import asyncio
import math
from collections import OrderedDict
from contextvars import ContextVar

from ...errors import CallFailed, DeadlineExceeded, Unavailable
from . import failure

# Calls beyond a connection's streams queue in the client, where the server cannot reject them.
_MAX_STREAMS = 1000
_MIN_LIMIT, _MAX_RETRIES = 8, 50
_FAST, _SLOW, _ACTIVE_FOR = 0.25, 0.5, 3.0

sheds_at_once = ContextVar("claimlock_sheds_at_once", default=False)
"""Set by HTTP middleware, whose calls do not wait for a slot."""


class CancelledUnsent(asyncio.CancelledError):
    """The call was cancelled while it waited for a slot, so there is nothing to roll back."""


class Limiter:
    """Times are in seconds. Use only on the core's loop."""

    def __init__(self) -> None:
        self._in_flight = self._limit = self._retries = 0.0
        self._active_until = self._lowered_at = self._last_success = self._steady_since = -math.inf
        self._was_shed = False
        self._queue: OrderedDict[asyncio.Future[None], None] = OrderedDict()

    def start(self, now: float, is_first: bool) -> bool:
        """Returns False if there is no slot. Otherwise, the caller must call ``finish``."""
        # A queue alone may be due to an outage, which a route must see in order to fail open.
        is_limited = self.is_active(now) if sheds_at_once.get() else self._is_limited(now)
        if is_first and is_limited and self._in_flight >= self._limit:
            self._was_shed = True
            return False
        self._in_flight += 1
        return True

    async def wait(self, deadline: float) -> bool:
        """Like ``start``, but waits for a slot in FIFO order."""
        loop = asyncio.get_running_loop()
        slot = loop.create_future()
        self._queue[slot] = None
        self._admit()
        try:
            await asyncio.wait([slot], timeout=deadline - loop.time())
        except asyncio.CancelledError as error:
            if slot.done():
                self.finish(loop.time(), loop.time(), error)
            raise CancelledUnsent from None
        finally:
            self._queue.pop(slot, None)
        return slot.done()

    def _is_limited(self, now: float) -> bool:
        """The limit lasts as long as the queue, which would otherwise be sent all at once."""
        return self.is_active(now) or bool(self._queue)

    def _admit(self) -> None:
        while self._queue and self._in_flight < self._limit:
            self._queue.popitem(last=False)[0].set_result(None)
            self._in_flight += 1
        if self._queue:
            self._was_shed = True

    def finish(self, now: float, sent: float, error: BaseException | None) -> None:
        is_limited = self._is_limited(now)
        is_overloaded = isinstance(error, CallFailed) and error.reason == failure.OVERLOADED
        if error is None:
            if now - self._last_success > _SLOW:
                self._steady_since = now  # A pause of the server is an outage, not a queue.
            self._last_success = now
            is_overloaded = self._in_flight > _MAX_STREAMS and now - max(sent, self._steady_since) > _SLOW
            if is_limited:
                self._retries = min(_MAX_RETRIES, self._retries + 0.1)
                self._limit += 0.1 if now - sent < _FAST else 1 / self._limit
                if self._was_shed:
                    self._was_shed, self._active_until = False, now + _ACTIVE_FOR
        if is_overloaded:
            if not is_limited:
                self._limit, self._retries, self._lowered_at = _MAX_STREAMS, _MAX_RETRIES, -math.inf
            self._active_until = now + _ACTIVE_FOR
        # A call that queued here may time out before the server would reject it. That could also be an outage, so it
        # does not prolong the overload.
        is_late = is_limited and isinstance(error, DeadlineExceeded) and now - sent > _FAST
        if (is_overloaded or is_late) and sent >= self._lowered_at:  # Once per round trip.
            self._limit, self._lowered_at = max(_MIN_LIMIT, min(self._limit, self._in_flight) / 2), now
        self._in_flight -= 1
        if self._queue:
            self._admit()

    def is_active(self, now: float) -> bool:
        return now < self._active_until

    def explains(self, now: float, error: CallFailed) -> bool:
        """Whether the error is a timeout or a lost connection during an overload, which also delays pings."""
        is_disconnect = isinstance(error, Unavailable) and not error.reason
        return self.is_active(now) and (is_disconnect or isinstance(error, DeadlineExceeded))

    def may_retry(self) -> bool:
        if self._retries < 1:
            return False
        self._retries -= 1
        return True
