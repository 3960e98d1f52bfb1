"""Notifies threads and tasks that a lease is lost."""

import asyncio
import contextlib
import math
import threading
from collections.abc import Awaitable, Callable

from ...errors import LeaseLost, Loss, LossReason
from ...request import Duration
from ..transport.wire import COMPLETED_BY_HOLDER, seconds
from ..util import clock

NOT_RENEWED = Loss(LossReason.NOT_RENEWED, "lease expired because no renewal succeeded")
CLOSED = Loss(LossReason.RELEASED, "the client was closed")


class LossState:
    """Whether a lease is lost. Written on the core's loop and readable from any thread.

    Reads also check the clock, so a process that resumes from a pause sees the expiry before the loop reports it.
    """

    __slots__ = ("_callbacks", "_lock", "_loss", "_until", "is_completed")

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._callbacks: list[Callable[[Loss], None]] = []
        self._loss: Loss | None = None
        self._until = math.inf
        self.is_completed = False
        """Whether a renewal found the claim completed by its own holder, who then has no lease to lose."""

    @property
    def loss(self) -> Loss | None:
        """The loss, or None if the lease is still valid."""
        if self._loss is None and clock.monotonic() >= self._until:
            return NOT_RENEWED
        return self._loss

    @property
    def is_notified(self) -> bool:
        """Whether the callbacks have been notified."""
        return self._loss is not None

    def valid_until(self, until: float) -> None:
        """Sets the expiry, in ``clock.monotonic`` seconds."""
        self._until = until

    def notify(self, loss: Loss) -> None:
        if loss is COMPLETED_BY_HOLDER:
            self.is_completed, self._until, self._loss = True, math.inf, None
            return
        with self._lock:
            self._loss = loss
            callbacks, self._callbacks = self._callbacks, []
        for notify in callbacks:
            notify(loss)

    def clear(self) -> None:
        """Clears the loss after a late renewal succeeded."""
        self._loss = None

    def on_loss(self, notify: Callable[[Loss], None]) -> None:
        """Calls the callback once: at the next loss, or now if the lease is already lost."""
        with self._lock:
            loss = self._loss
            if loss is None:
                self._callbacks.append(notify)
        if loss is not None:
            notify(loss)

    def remove_callback(self, notify: Callable[[Loss], None]) -> None:
        with self._lock, contextlib.suppress(ValueError):
            self._callbacks.remove(notify)

    def wait(self, timeout: Duration | None) -> bool:
        is_lost = threading.Event()

        def notify(_: Loss) -> None:
            is_lost.set()

        self.on_loss(notify)
        try:
            return is_lost.wait(None if timeout is None else seconds(timeout))
        finally:
            self.remove_callback(notify)

    async def wait_async(self) -> Loss:
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Loss] = loop.create_future()

        def resolve(loss: Loss) -> None:
            if not future.done():
                future.set_result(loss)

        def notify(loss: Loss) -> None:
            # A closed loop has no waiters.
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(resolve, loss)

        self.on_loss(notify)
        try:
            return await future
        finally:
            self.remove_callback(notify)

    async def race[T](self, work: Awaitable[T]) -> asyncio.Future[T]:
        """Runs the work, and cancels it at a loss. Check for a loss before reading the returned future."""
        task, lost = asyncio.ensure_future(work), asyncio.ensure_future(self.wait_async())
        try:
            await asyncio.wait([task, lost], return_when=asyncio.FIRST_COMPLETED)
        finally:
            task.cancel()
            lost.cancel()
        return task

    def error(self, what: str) -> LeaseLost | None:
        """The exception to raise if the lease is lost."""
        loss = self.loss
        return None if loss is None else lease_lost(what, loss)


def lease_lost(what: str, loss: Loss) -> LeaseLost:
    return LeaseLost(f"{what} was lost: {loss.detail or loss.reason.value}", loss=loss)
