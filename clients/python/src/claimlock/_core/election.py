"""Campaigns for an exclusive lock, and watches its holder."""

import asyncio
import concurrent.futures
import contextlib
import functools
import random
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar
from typing import Any, cast

from ..errors import ClaimlockError, Forbidden, Invalid, Unauthenticated, UsageError
from ..outcome import Leader
from ..request import Duration, LockRequest
from ..v1 import coordination_pb2 as pb
from .client import Core, CoroutineFactory
from .handles import HandleRef
from .held_lock import LockCore
from .lease.loss import CLOSED
from .transport import failure, stream, wire
from .transport.call import log
from .util import clock, deferred

ErrorCallback = Callable[[Exception], object]
# Durations are in seconds. A term that outlasts the maximum backoff resets it.
_INITIAL_BACKOFF, _MAX_CAMPAIGN_BACKOFF, _MAX_WATCH_BACKOFF = 0.1, 5.0, 1.0
_POLL_WAIT, _MIN_POLL_INTERVAL = 15.0, 0.1

_leading: ContextVar[LockCore | None] = ContextVar("claimlock_leading", default=None)


def current_lock() -> LockCore:
    """The lock of the term whose work is the caller."""
    if (lock := _leading.get()) is None:
        raise UsageError("there is no current term: call current_term() in the work of lead(), on its thread")
    return lock


class RetryLoop:
    """Attempts run on the core's loop. The error callback runs on the caller's thread, so it cannot delay renewals."""

    def __init__(
        self, core: Core, what: str, max_backoff: float, on_error: ErrorCallback | None, stop: threading.Event | None
    ) -> None:
        if on_error is not None and deferred.is_async(on_error):
            raise TypeError("on_error is never awaited: pass a synchronous function")
        self.connection = core.connection()
        self.report = on_error or (lambda error: log.warning("%s failed: %s", what, error, exc_info=error))
        self.stop = stop or threading.Event()
        self.on_stop: Callable[[], object] = lambda: None
        """Interrupts the current attempt or term. Called on the core's loop."""
        self.backoff, self._max_backoff, self._delay = _INITIAL_BACKOFF, max_backoff, 0.0

    def back_off(self, at_least: float = 0.0) -> None:
        """Delays the next attempt."""
        self._delay = max(self.backoff * random.uniform(0.5, 1.0), at_least)
        self.backoff = min(self.backoff * 2, self._max_backoff)

    def run[T](self, make: CoroutineFactory[T]) -> T:
        """Retries until an attempt succeeds or fails permanently."""
        while True:
            with self._retrying():
                return self.connection.runtime.run(lambda: self._attempt(make))

    async def wait[T](self, make: CoroutineFactory[T]) -> T:
        while True:
            with self._retrying():
                return await self.connection.runtime.wait(lambda: self._attempt(make))

    @contextlib.contextmanager
    def _retrying(self) -> Iterator[None]:
        try:
            yield
        except ClaimlockError as error:
            if self.connection.is_closed or isinstance(error, (Invalid, Unauthenticated, Forbidden)):
                raise
            self.report(error)
            self.back_off(max(error.retry_after or 0.0, _MIN_POLL_INTERVAL))

    def _raise_if_ended(self) -> None:
        if self.stop.is_set():
            raise concurrent.futures.CancelledError("the stop event was set") from None
        if self.connection.is_closed:
            raise failure.was_closed() from None

    async def _attempt[T](self, make: CoroutineFactory[T]) -> T:
        self._raise_if_ended()
        task = cast("asyncio.Task[Any]", asyncio.current_task())
        self.connection.cancel_on_close.add(task)
        self.on_stop = task.cancel
        try:
            delay, self._delay = self._delay, 0.0
            await asyncio.sleep(delay)
            return await make()
        except asyncio.CancelledError:
            self._raise_if_ended()
            raise
        finally:
            self.connection.cancel_on_close.discard(task)

    @contextlib.contextmanager
    def watching_stop(self) -> Iterator[None]:
        """An Event has no callbacks, so a thread waits for it. The thread exits shortly after the block."""
        ended = threading.Event()

        def watch() -> None:
            while not ended.is_set():
                if self.stop.wait(0.25):
                    return self.connection.runtime.post(lambda: self.on_stop())

        try:
            threading.Thread(target=watch, name="claimlock-stop", daemon=True).start()
            yield
        finally:
            ended.set()


class Campaign(RetryLoop):
    def __init__(
        self, core: Core, lock: LockRequest, grace: Duration, report: ErrorCallback | None, stop: threading.Event | None
    ) -> None:
        super().__init__(core, f"leading {lock.resource!r}", _MAX_CAMPAIGN_BACKOFF, report, stop)
        self.core, self.grace, self._lock = core, wire.seconds(grace), lock

    async def _acquire(self) -> HandleRef[LockCore]:
        ref = await self.core.acquire(self._lock, None, fail_on_outage=True)
        ref.held.is_running = True
        return ref

    def lead(self, work: Callable[[int, threading.Event], object]) -> Any:
        with self.watching_stop(), contextlib.suppress(concurrent.futures.CancelledError):
            while True:
                term = _Term(self, self.run(self._acquire), (cancelled := threading.Event()).set)
                with term.running():
                    if term.is_active():
                        term.result = work(term.lock.fencing_token, cancelled)
                cancelled.set()
                self.core.run_cleanup(term.lock.cleanup())
                if term.conclude():
                    return term.result

    async def lead_async(self, work: Callable[[int], Awaitable[object]]) -> Any:
        async def run() -> None:
            with term.running():
                if term.is_active():
                    term.result = await deferred.resolve(work(term.lock.fencing_token))

        async def cancel_when(ended: asyncio.Event) -> None:
            # At shutdown, asyncio.run cancels every task. That includes this one, so the work is not cancelled twice.
            await ended.wait()
            task.cancel()

        while True:
            ref = await self.wait(self._acquire)
            # The work has its own task, so that the grace period starts even if the work suppresses its cancellation.
            task = asyncio.create_task(run())
            canceller = asyncio.create_task(cancel_when(ended := asyncio.Event()))
            term = _Term(self, ref, functools.partial(stream.post, task.get_loop(), ended.set))
            while not task.done():
                try:
                    await asyncio.wait([task])
                except asyncio.CancelledError as cancellation:
                    term.fatal = term.fatal or cancellation
                    self.connection.runtime.post(term.resign)
            canceller.cancel()
            await self.core.wait_cleanup(term.lock.cleanup())
            if term.conclude():
                return term.result


class _Term:
    """One grant of the lock, and the outcome of its work."""

    def __init__(self, campaign: Campaign, ref: HandleRef[LockCore], cancel_work: Callable[[], object]) -> None:
        self.lock = ref.held
        self.result: object = None
        self.fatal: BaseException | None = None
        self._campaign, self._ref = campaign, ref.mark_delivered()
        self._cancel_work: Callable[[], object] | None = cancel_work
        self._began = clock.monotonic()
        self._is_finished = self._was_cancelled_early = False
        self._errors: list[Exception] = []
        self._grace_timer: asyncio.TimerHandle | None = None
        campaign.on_stop = self.resign
        self.lock.loss.on_loss(self._cancel)

    def is_active(self) -> bool:
        return not (self.fatal or self.lock.loss.loss or self._campaign.stop.is_set())

    def _cancel(self, _: object = None) -> None:
        # Cancelling a task twice would interrupt its cleanup.
        cancel, self._cancel_work = self._cancel_work, None
        if cancel:
            cancel()

    def resign(self) -> None:
        """Cancels the work and starts its grace period. Call on the core's loop."""
        if self._grace_timer is None and not self.lock.is_settled:
            self._grace_timer = asyncio.get_running_loop().call_later(self._campaign.grace, self.lock.leave)
        self._cancel()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Records the outcome of the work when it returns, so that the release cannot change it."""
        outer = _leading.set(self.lock)
        try:
            yield
            self._is_finished = self.is_active()
        except asyncio.CancelledError:
            self._was_cancelled_early = self.is_active()
        except Exception as error:
            self._errors.append(error)
        except BaseException as error:
            self.fatal = error
        _leading.reset(outer)
        if not self._is_finished and (lost := self.lock.loss.error(self.lock.what)) and lost.loss is not CLOSED:
            self._errors.append(lost)
        if clock.monotonic() - self._began > _MAX_CAMPAIGN_BACKOFF:
            self._campaign.backoff = _INITIAL_BACKOFF

    def conclude(self) -> bool:
        """Reports errors after the lock is settled. Returns whether the work is finished."""
        self.lock.loss.remove_callback(self._cancel)
        self._campaign.connection.runtime.post(lambda: self._grace_timer.cancel() if self._grace_timer else None)
        for error in self._errors:
            self._campaign.report(error)
        if self.fatal:
            raise self.fatal
        if self._was_cancelled_early:
            self._campaign.report(RuntimeError("the work raised CancelledError, but its term had not ended"))
        deferred.check_result(self.result)
        self._campaign.back_off()
        return self._is_finished


class Observer(RetryLoop):
    def __init__(self, core: Core, name: str, on_error: ErrorCallback | None, stop: threading.Event | None) -> None:
        super().__init__(core, f"observing {name!r}", _MAX_WATCH_BACKOFF, on_error, stop)
        self._message = pb.WatchLockRequest(tenant=core.settings.tenant, resource=wire.lock_name(name))

    async def next_state(self) -> Leader | None:
        message = self._message
        while True:
            next_poll = clock.monotonic() + _MIN_POLL_INTERVAL
            response = await self.connection.call("WatchLock", message, fail_on_outage=True)
            self.backoff = _INITIAL_BACKOFF
            if not message.HasField("wait") or response.holder.fencing_token != message.known_fencing_token:
                message.known_fencing_token = response.holder.fencing_token
                message.wait.CopyFrom(wire.to_wire(_POLL_WAIT))
                return _leader_of(response)
            await asyncio.sleep(next_poll - clock.monotonic())


async def leader(core: Core, name: str) -> Leader | None:
    message = pb.WatchLockRequest(tenant=core.settings.tenant, resource=wire.lock_name(name))
    return _leader_of(await core.connection().call("WatchLock", message))


def _leader_of(response: pb.WatchLockResponse) -> Leader | None:
    return Leader(response.holder.holder, response.holder.fencing_token) if response.HasField("holder") else None
