"""The core's event loop.

Every call wakes it twice. With ``call_soon_threadsafe``, a wake-up would take one iteration to run the callback and
another to resume its task. Here the selector runs the callbacks, so that their tasks resume in the same iteration.
"""

import asyncio
import contextvars
import selectors
import socket
from collections import deque
from collections.abc import Callable
from typing import Any

from .clock import monotonic
from .gil import GilMonitor

STARTS_PER_ITERATION = 4
"""A renewal takes several iterations, so each must stay short even if every new call has to wait for the GIL."""
# Seconds between the steps of a burst, unless a callback arrives. A busy loop would keep the GIL from grpc's threads.
_PAUSE = 0.001


class EventLoop(asyncio.SelectorEventLoop):
    """Adds cheap callbacks from other threads, and pacing of new calls."""

    time = staticmethod(monotonic)

    def __init__(self) -> None:
        self._posted: deque[tuple[contextvars.Context, Callable[..., object], tuple[object, ...]]] = deque()
        self._paced: deque[asyncio.Future[None]] = deque()
        self.gil = GilMonitor()
        self._starts_left = 0
        self._is_asleep = False
        self._wakeups, self._waker = socket.socketpair()
        self._wakeups.setblocking(False)
        self._waker.setblocking(False)
        # Not a subclass, because gevent may replace the default selector after this module is imported.
        selector: Any = selectors.DefaultSelector()
        selector.register(self._wakeups, selectors.EVENT_READ)
        self._poll, selector.select = selector.select, self._select
        super().__init__(selector)

    def post(self, work: Callable[..., object], *args: object) -> None:
        """Runs a callback on the loop, in the caller's context. Safe to call from any thread and from finalizers."""
        self._posted.append((contextvars.copy_context(), work, args))
        if self._is_asleep:
            self.gil.on_wake()
            try:  # noqa: SIM105 (contextlib.suppress is slower)
                self._waker.send(b"\0")
            except OSError:
                pass  # The buffer is full of earlier wake-ups, or the process is exiting.

    async def pace(self) -> None:
        """Spreads a burst of new calls over iterations in FIFO order, so that renewals run between them."""
        if self._starts_left:
            self._starts_left -= 1
        else:
            self._paced.append(turn := self.create_future())
            await turn

    def _select(self, timeout: float | None) -> list[Any]:
        # Each side writes before it checks the other's state, so no wake-up is missed.
        self._is_asleep = True
        if self._paced and timeout != 0:
            timeout = _PAUSE
        ready = self._poll(self.gil.before_poll(0 if self._posted else timeout))
        self.gil.after_poll()
        self._is_asleep = False
        others = []
        for event in ready:
            if event[0].fileobj is self._wakeups:
                try:  # noqa: SIM105
                    self._wakeups.recv(256)
                except BlockingIOError:
                    pass  # gevent can report stale readiness.
            else:
                others.append(event)
        for _ in range(len(self._posted)):
            context, work, args = self._posted.popleft()
            try:
                context.run(work, *args)
            except Exception as error:
                self.call_exception_handler({"message": f"callback {work!r} failed", "exception": error})
        # Later calls must not overtake those that resume in this iteration.
        self._starts_left = 0 if self._paced else STARTS_PER_ITERATION
        for _ in range(min(len(self._paced), STARTS_PER_ITERATION)):
            if not (turn := self._paced.popleft()).done():
                turn.set_result(None)
        return others
