"""Call deadlines, and retries with the same token."""

import asyncio
import copy
import itertools
import logging
import random
from collections.abc import Awaitable
from typing import Any, Protocol

from google.protobuf.message import Message

from ...errors import CallFailed, DeadlineExceeded, QuotaExceeded, Unauthenticated, Unavailable
from . import failure
from .channel import MAX_MESSAGE
from .limiter import Limiter, sheds_at_once
from .transport import ACQUISITIONS, Transport
from .wire import FOREVER, to_wire, wait_of

log = logging.getLogger("claimlock")

# Durations are in seconds. The backoff ceiling doubles with each retry, up to the maximum.
_INITIAL_BACKOFF = 0.05
MAX_BACKOFF = 2.0
# Lower for waiters, because the server keeps a token's queue position for only three seconds.
_MAX_WAITER_BACKOFF = 0.5
# Pings detect a dead connection within this time, so a longer attempt proves that the server was reachable.
_DEAD_CONNECTION_TIMEOUT = 6.0
# A call is not retried with less time left than this.
_MIN_ATTEMPT_TIME = 0.02
# A queued call gives up at most this early. One that is sent at its deadline could only time out.
_QUEUE_MARGIN = 0.5
# The shortest time that a server gets to respond before the request is sent elsewhere.
ATTEMPT_TIMEOUT = 2.5
# Large requests get more time, because resending one that is only slow delays it further.
_MIN_BYTES_PER_SECOND = 512 * 1024


class Sender(Protocol):
    """Sends calls as unary RPCs or over a Pipeline stream."""

    async def call(self, name: str, message: Message, deadline: float) -> Any:
        """Makes one attempt. ``deadline`` is on the loop's clock."""


async def call(
    transport: Transport, sender: Sender, name: str, message: Any, timeout: float, wait_end: float | None, eager: bool
) -> Any:
    """Calls the server, retrying for ``timeout`` seconds while it is unreachable or the tenant is over quota.

    The message's ``wait`` extends the deadline. Each retry requests only the remaining wait.
    ``wait_end`` is when the caller's whole wait ends. A call that has one is not new work, even if it has passed.
    Once a failure has shown that the endpoint is right, outages are retried until the wait ends.
    With ``eager``, any outage or overload ends a wait after ``timeout``, so that it can be reported.

    Raises:
        CallFailed: the call timed out or was rejected.
    """
    size = message.ByteSize()
    if size > MAX_MESSAGE:
        raise failure.too_large(size)
    loop = asyncio.get_running_loop()
    waits = wait_of(message)
    if waits > 0:
        message = copy.deepcopy(message)
    began = loop.time()
    waits_until = began + min(waits, FOREVER)
    deadline = waits_until + min(timeout, FOREVER)
    endpoints, end = len(transport.config.endpoints), None if eager else wait_end or waits_until
    budget = RetryBudget(timeout, deadline, waits=waits > 0, now=began, endpoints=endpoints, wait_end=end)
    earlier: CallFailed | None = None
    no_effect = True
    acquires = name in ACQUISITIONS
    is_new_work = acquires and waits <= 0 and wait_end is None
    load = transport.limiter if acquires else None
    limiter = load if is_new_work else None
    for attempt in itertools.count():
        if limiter and not limiter.start(loop.time(), attempt == 0):
            last_start = deadline - min(timeout / 10, _QUEUE_MARGIN)
            if sheds_at_once.get() or not await limiter.wait(last_start):
                raise failure.shed()
        tried, deadline = loop.time(), budget.limit
        until = deadline if waits > 0 else attempt_deadline(began, tried, deadline, size)
        identity = transport.identity_generation
        try:
            sending = sender.call(name, message, until)
            return await (_report(limiter, tried, sending) if limiter else sending)
        except (Unavailable, QuotaExceeded) as failed:
            # A call rejected by a quota had no effect, and the server says when to retry.
            is_over_quota = isinstance(failed, QuotaExceeded)
            # Unless this is new work, an earlier call may have left a queue position or a grant.
            no_effect = no_effect and (is_over_quota or (is_new_work and failed.nothing_happened))
            is_retryable = not (transport.is_closed or (is_over_quota and failed.retry_after is None))
            if failed.reason == failure.OVERLOADED and wait_end is not None and not eager:
                budget.extend(min(loop.time() + (failed.retry_after or 0.0), wait_end))
            tried = loop.time() if eager and failed.reason else tried  # A slow store failure is not a healthy wait.
            pause = budget.pause(tried, loop.time(), failed) if is_retryable else None
            if pause is None or (failed.reason == failure.OVERLOADED and limiter and not limiter.may_retry()):
                failed.nothing_happened = failed.nothing_happened and no_effect
                if load and load.explains(loop.time(), failed):
                    raise failure.no_response_in_overload() from failed
                raise
            log.debug("retrying %s in %.3f s: %s", name, pause, failed)
            earlier = earlier if is_over_quota else failed
            await asyncio.sleep(pause)
        except Unauthenticated as failed:
            # The call had no effect, so retry if the credential or certificate has been rotated.
            if transport.reload_identity() == identity:
                failed.nothing_happened = failed.nothing_happened and no_effect
                raise
        except DeadlineExceeded as failed:
            # An earlier failure is more informative than the timeout.
            earlier = earlier or failed
            no_effect = earlier.nothing_happened = False
            pause = budget.pause(tried, loop.time(), failed) if until < deadline or budget.outlasts_outages else None
            if pause is None or (limiter and limiter.is_active(loop.time()) and not limiter.may_retry()):
                if load and load.explains(loop.time(), earlier):
                    earlier = failure.no_response_in_overload()
                raise earlier from None
            log.debug("retrying %s: %s", name, failed)
            # The attempt counts toward the backoff, so only a premature timeout delays the retry.
            await asyncio.sleep(tried + pause - loop.time())
        except CallFailed as failed:
            # An earlier attempt may have taken effect.
            if not no_effect:
                failed.nothing_happened = False
            raise
        if is_new_work:
            await transport.pace()
        if waits > 0:
            set_remaining_wait(message, waits_until - loop.time())


async def _report(limiter: Limiter, sent: float, attempt: Awaitable[Any]) -> Any:
    clock = asyncio.get_running_loop().time
    try:
        response = await attempt
    except BaseException as error:
        limiter.finish(clock(), sent, error)
        raise
    limiter.finish(clock(), sent, None)
    return response


def attempt_deadline(began: float, now: float, deadline: float, size: int) -> float:
    """Splits a call's time into growing attempts, so that it can both leave a frozen server and outlast a slow one."""
    limit = max(ATTEMPT_TIMEOUT, size / _MIN_BYTES_PER_SECOND, now - began)
    return deadline if deadline - now < 2 * limit else now + limit


def set_remaining_wait(message: Any, left: float) -> None:
    if left > 0:
        message.wait.CopyFrom(to_wire(left))
    else:
        message.ClearField("wait")


class RetryBudget:
    """Decides whether and when to retry a call. Without ``wait_end``, no outage is retried beyond ``timeout``."""

    def __init__(
        self, timeout: float, deadline: float, *, waits: bool, now: float, wait_end: float | None, endpoints: int = 1
    ) -> None:
        self.limit = deadline
        self.outlasts_outages = False
        self._timeout = timeout
        self._wait_end = wait_end or 0.0
        self._waits = waits
        self._last_contact = now
        self._endpoints = endpoints
        self._backoff = Backoff(endpoints)

    def extend(self, start: float) -> None:
        """Restarts the call timeout at ``start``."""
        self._last_contact = max(self._last_contact, start)
        self.limit = max(self.limit, start + min(self._timeout, FOREVER))

    def pause(self, tried: float, now: float, failed: CallFailed) -> float | None:
        """The delay before the next attempt, or None to stop retrying."""
        was_waiting = self._waits and now - tried > _DEAD_CONNECTION_TIMEOUT and not failure.is_connect_failure(failed)
        if was_waiting:
            self._last_contact = now
            self._backoff = Backoff(self._endpoints)
        if tried < self._wait_end and (was_waiting or failure.is_remote_outage(failed)):
            self.outlasts_outages = True
        resumes = self._waits and failed.reason == failure.DRAINING
        if resumes or (self.outlasts_outages and not isinstance(failed, QuotaExceeded)):
            # The call timeout restarts after the delay that the server requests.
            self._last_contact = now + (failed.retry_after or 0.0)
            self.limit = max(self.limit, min(self._last_contact + self._timeout, self._wait_end))
        give_up = min(self._last_contact + self._timeout, self.limit)
        longest = _MAX_WAITER_BACKOFF if self._waits else MAX_BACKOFF
        return self._backoff.next(failed.retry_after, give_up - now, longest)


class Backoff:
    """Exponential backoff with full jitter, so that clients that fail together do not retry together."""

    def __init__(self, endpoints: int = 1) -> None:
        # Delays are negligible until every endpoint has been tried.
        self._retries = 1 - endpoints

    def next(self, retry_after: float | None, left: float, longest: float) -> float | None:
        """Returns a delay of at least ``retry_after``, or None if there is no time for another attempt.

        The jitter takes at most half of the remaining time, so that retries continue until the deadline.
        """
        retry_after = retry_after or 0.0
        slack = left - retry_after
        if slack < _MIN_ATTEMPT_TIME:
            return None
        longest = min(_INITIAL_BACKOFF * 2 ** min(self._retries, 16), longest, slack / 2)
        self._retries += 1
        return retry_after + longest * random.random()
