"""Call deadlines, and retries with the same token."""

from __future__ import annotations

import asyncio
import logging
import random
from typing import Any, Protocol

from google.protobuf.message import Message

from ..errors import CallFailed, DeadlineExceeded, QuotaExceeded, Unauthenticated, Unavailable
from . import failure
from .credential import Credential
from .transport import MAX_MESSAGE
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


class Sender(Protocol):
    """Sends calls as unary RPCs or over a Pipeline stream."""

    @property
    def is_closed(self) -> bool: ...

    @property
    def credential(self) -> Credential: ...

    async def call(self, name: str, message: Message, deadline: float) -> Any:
        """Makes one attempt. ``deadline`` is on the loop's clock."""


async def call(sender: Sender, name: str, message: Any, timeout: float) -> Any:
    """Calls the server, retrying for ``timeout`` seconds while it is unreachable or the tenant is over quota.

    The message's ``wait`` extends the deadline. Each retry overwrites that field with the remaining wait.

    Raises:
        CallFailed: the call timed out or was rejected.
    """
    size = message.ByteSize()
    if size > MAX_MESSAGE:
        raise failure.too_large(size)
    loop = asyncio.get_running_loop()
    waits = wait_of(message)
    waits_until = loop.time() + min(waits, FOREVER)
    deadline = waits_until + min(timeout, FOREVER)
    budget = RetryBudget(timeout, deadline, waits=waits > 0, now=loop.time())
    earlier: CallFailed | None = None
    while True:
        tried = loop.time()
        credential = sender.credential.generation
        try:
            return await sender.call(name, message, deadline)
        except (Unavailable, QuotaExceeded) as failed:
            # A call rejected by a quota had no effect, and the server says when to retry.
            is_over_quota = isinstance(failed, QuotaExceeded)
            is_retryable = not (sender.is_closed or (is_over_quota and failed.retry_after is None))
            pause = budget.pause(tried, loop.time(), failed.retry_after) if is_retryable else None
            if pause is None:
                failed.nothing_happened = failed.nothing_happened and earlier is None
                raise
            log.debug("retrying %s in %.3f s: %s", name, pause, failed)
            earlier = earlier if is_over_quota else failed
            await asyncio.sleep(pause)
        except Unauthenticated as failed:
            # The call had no effect, so retry if the credential has been rotated.
            if not sender.credential.is_renewed_since(credential):
                failed.nothing_happened = failed.nothing_happened and earlier is None
                raise
        except DeadlineExceeded:
            # The earlier failure is more informative than the timeout.
            if earlier is not None:
                raise earlier from None
            raise
        except CallFailed as failed:
            # An earlier attempt may have taken effect.
            if earlier is not None:
                failed.nothing_happened = False
            raise
        if waits > 0:
            set_remaining_wait(message, waits_until - loop.time())


def set_remaining_wait(message: Any, left: float) -> None:
    if left > 0:
        message.wait.CopyFrom(to_wire(left))
    else:
        message.ClearField("wait")


class RetryBudget:
    """Decides whether and when to retry a call."""

    def __init__(self, timeout: float, deadline: float, *, waits: bool, now: float) -> None:
        self._timeout = timeout
        self._limit = deadline
        self._waits = waits
        self._last_contact = now
        self._backoff = Backoff()

    def pause(self, tried: float, now: float, retry_after: float | None) -> float | None:
        """The delay before the next attempt, or None to stop retrying."""
        if self._waits and now - tried > _DEAD_CONNECTION_TIMEOUT:
            self._last_contact = now
            self._backoff = Backoff()
        give_up = min(self._last_contact + self._timeout, self._limit)
        longest = _MAX_WAITER_BACKOFF if self._waits else MAX_BACKOFF
        return self._backoff.next(retry_after, give_up - now, longest)


class Backoff:
    """Exponential backoff with full jitter, so that clients that fail together do not retry together."""

    def __init__(self) -> None:
        self._retries = 0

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


def with_tenant(message: Message, tenant: str) -> Any:
    """Copies the message, using the client's tenant if it has none."""
    copy: Any = type(message)()
    copy.CopyFrom(message)
    copy.tenant = copy.tenant or tenant
    return copy
