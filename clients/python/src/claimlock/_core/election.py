"""Campaigns for an exclusive lock, and watches its holder."""

import asyncio
import concurrent.futures
import contextlib
import functools
import random
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar
from dataclasses import replace
from typing import Any

from .._native import Op
from ..errors import ClaimlockError, Forbidden, Invalid, Unauthenticated, UsageError
from ..outcome import Leader
from ..request import Duration, LockRequest
from . import failure, held_lock, replies, waiting
from .client import Core, run_cleanup, wait_cleanup
from .handles import HandleRef, log
from .held_lock import LockCore
from .replies import CLOSED
from .util import clock, deferred, durations
from .waiting import Work, perform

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
    """Repeats an attempt with backoff, and reports its errors."""

    def __init__(
        self, core: Core, what: str, max_backoff: float, on_error: ErrorCallback | None, stop: threading.Event | None
    ) -> None:
        if on_error is not None and deferred.is_async(on_error):
            raise TypeError("on_error is never awaited: pass a synchronous function")
        self.connection = core.connection()
        self.report = on_error or (lambda error: log.warning("%s failed: %s", what, error, exc_info=error))
        self.stop, self._can_stop = stop or threading.Event(), stop is not None
        self.on_stop: Callable[[], object] = lambda: None
        """Interrupts the current attempt or term. Called on another thread."""
        self.backoff, self._max_backoff, self._delay = _INITIAL_BACKOFF, max_backoff, 0.0

    def back_off(self, at_least: float = 0.0) -> None:
        """Delays the next attempt."""
        self._delay = max(self.backoff * random.uniform(0.5, 1.0), at_least)
        self.backoff = min(self.backoff * 2, self._max_backoff)

    def run[T](self, make: Callable[[], Work[T]]) -> T:
        """Retries until an attempt succeeds or fails permanently."""
        while True:
            with self._retrying():
                return waiting.run(self._attempt(make))

    async def wait[T](self, make: Callable[[], Work[T]]) -> T:
        while True:
            with self._retrying():
                return await waiting.wait(self._attempt(make))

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
            raise failure.interrupted() from None

    async def _attempt[T](self, make: Callable[[], Work[T]]) -> T:
        self._raise_if_ended()
        delay, self._delay = self._delay, 0.0
        if delay:
            await self._sleep(delay)
        return await make()

    async def _perform(self, op: Op) -> Any:
        """Like ``perform``, but the stop event cancels the operation."""
        self.on_stop = op.cancel
        self._raise_if_ended()
        try:
            return await perform(op)
        except ClaimlockError:
            self._raise_if_ended()
            raise

    async def _sleep(self, seconds: float) -> None:
        await self._perform(self.connection.native.sleep(seconds, True))

    @contextlib.contextmanager
    def watching_stop(self) -> Iterator[None]:
        """An Event has no callbacks, so a thread waits for it. It outlives the block by at most a tenth of its time."""
        ended, began = threading.Event(), clock.monotonic()

        def watch() -> None:
            while not ended.is_set():
                if self.stop.wait(max((clock.monotonic() - began) / 10, 0.25)):
                    self.on_stop()
                    return

        try:
            if self._can_stop:
                threading.Thread(target=watch, name="claimlock-stop", daemon=True).start()
            yield
        finally:
            ended.set()


class Campaign(RetryLoop):
    def __init__(
        self, core: Core, lock: LockRequest, grace: Duration, report: ErrorCallback | None, stop: threading.Event | None
    ) -> None:
        super().__init__(core, f"leading {lock.resource!r}", _MAX_CAMPAIGN_BACKOFF, report, stop)
        self.grace, self._lock = durations.seconds(grace), replace(lock, standby=True)

    async def _acquire(self) -> HandleRef[LockCore]:
        return await held_lock.acquire(self.connection, self._lock, None, self._perform)

    def lead(self, work: Callable[[int, threading.Event], object]) -> Any:
        with self.watching_stop(), contextlib.suppress(concurrent.futures.CancelledError):
            while True:
                term = _Term(self, self.run(self._acquire), (cancelled := threading.Event()).set)
                with term.running():
                    if term.is_active():
                        term.result = work(term.lock.fencing_token, cancelled)
                cancelled.set()
                run_cleanup(term.lock.cleanup())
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
            term = _Term(self, ref, functools.partial(waiting.post, task.get_loop(), ended.set))
            while not task.done():
                try:
                    await asyncio.wait([task])
                except asyncio.CancelledError as cancellation:
                    term.fatal = term.fatal or cancellation
                    term.resign()
            canceller.cancel()
            await wait_cleanup(term.lock.cleanup())
            if term.conclude():
                return term.result


class _Term:
    """One grant of the lock, and the outcome of its work."""

    def __init__(self, campaign: Campaign, ref: HandleRef[LockCore], cancel_work: Callable[[], object]) -> None:
        self.lock = ref.held
        self.lock.is_running = True
        self.result: object = None
        self.fatal: BaseException | None = None
        self._campaign, self._ref = campaign, ref.mark_delivered()
        self._cancel_work: Callable[[], object] | None = cancel_work
        self._began = clock.monotonic()
        self._is_finished = self._was_cancelled_early = False
        self._errors: list[Exception] = []
        self._has_resigned = False
        campaign.on_stop = self.resign
        self._stop_watching = self.lock.loss.on_loss(self._cancel)

    def is_active(self) -> bool:
        return not (self.fatal or self.lock.loss.loss or self._campaign.stop.is_set())

    def _cancel(self, _: object = None) -> None:
        # Cancelling a task twice would interrupt its cleanup.
        cancel, self._cancel_work = self._cancel_work, None
        if cancel:
            cancel()

    def resign(self) -> None:
        """Cancels the work and starts its grace period."""
        if not (self._has_resigned or self.lock.is_settled):
            self._has_resigned = True
            self.lock.connection.runtime.worker.call_later(self._campaign.grace, self.lock.leave)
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
        self._stop_watching()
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
        self._name = name
        self._known: int | None = None
        """The fencing token last reported; 0 for a vacancy."""

    async def next_state(self) -> Leader | None:
        while True:
            next_poll = clock.monotonic() + _MIN_POLL_INTERVAL
            state = replies.leader(
                await self._perform(self.connection.native.watch(self._name, self._known, _POLL_WAIT))
            )
            self.backoff = _INITIAL_BACKOFF
            known, self._known = self._known, state.fencing_token if state else 0
            if known != self._known:
                return state
            await self._sleep(next_poll - clock.monotonic())


async def leader(core: Core, name: str) -> Leader | None:
    return replies.leader(await perform(core.connection().native.watch(name, None, 0)))
