"""A client's state in one process: the Rust client's connection, the held leases and the background tasks."""

import logging
from typing import TYPE_CHECKING, Any

from .. import _native
from . import runtime, trace, waiting
from .background import Task
from .effects import late_writes
from .util.clock import monotonic
from .waiting import Work, perform

if TYPE_CHECKING:
    from .handles import Held

_log = logging.getLogger("claimlock")

# Durations are in seconds. How long closing waits for releases, and for results that are not stored yet.
CLOSE_TIMEOUT = 2.0
COMPLETION_TIMEOUT = 10.0
STALL_LIMIT = 300.0
"""Renewals stop if no other thread can get the GIL for this long. Many computing threads can delay one for seconds."""
_POLL_INTERVAL = 0.01


class Connection:
    """Thread-safe."""

    def __init__(self, config: _native.Config) -> None:
        self.runtime = runtime.current()
        self.pid = self.runtime.pid
        self.native = _native.Connection(config, self.runtime.telemetry.port, STALL_LIMIT)
        self.held: set[Held] = set()
        self.is_closed = False
        self._background: set[Task] = set()
        self._final_completions: dict[Task, str] = {}
        self._closing: Work[None] | None = None
        self.runtime.close_at_exit(self)

    def in_background(self, work: Work[object]) -> Task:
        """Starts a task that outlives its caller, and belongs to no request."""
        return trace.detached(Task(self.runtime.worker, work, self._background).start)

    def complete_on_close(self, work: Work[object], what: str) -> None:
        """Starts a completion that ``close`` waits longer for, because losing it could make the work run twice."""
        self._final_completions[self.in_background(work)] = what

    async def sleep(self, seconds: float) -> None:
        await perform(self.native.sleep(seconds, False))

    def start_closing(self) -> None:
        self._closing = self.close(None)

    def finish_closing(self) -> None:
        if self._closing is not None:
            waiting.run(self._closing)

    def close(self, timeout: float | None) -> Work[None]:
        """Stops all renewals at once. The coroutine waits up to ``timeout`` seconds, then ends the remaining calls."""
        self.is_closed = True
        grants = list(self.held)
        running = [held for held in grants if held.is_running]
        for held in grants:
            if not held.is_running:
                held.settle_if_unused()
            held.interrupt()
        self.native.interrupt()
        return self._finish_even_if_cancelled(running, monotonic(), timeout)

    async def _finish_even_if_cancelled(self, *arguments: Any) -> None:
        try:
            await self._finish(*arguments)
        except GeneratorExit:
            Task(self.runtime.worker, self._finish(*arguments), set()).start()
            raise

    async def _finish(self, running: list[Held], began: float, timeout: float | None) -> None:
        limit = CLOSE_TIMEOUT if timeout is None else timeout
        # Work that stops settles its own grant. Half of the time is kept for the calls that follow.
        while monotonic() < began + limit / 2 and not all(held.is_settled for held in running):
            await self.sleep(_POLL_INTERVAL)
        for held in running:
            if not held.is_running:
                held.settle_if_unused()
        last_chance = began + (COMPLETION_TIMEOUT if timeout is None else timeout)
        while monotonic() < (last_chance if self._has_unstored() else began + limit if self._background else 0.0):
            await self.sleep(_POLL_INTERVAL)
        await perform(self.native.finish(began + limit - monotonic()))
        for write in late_writes.of_client(self):
            write.give_up("the client closed")
        for task, what in list(self._final_completions.items()):
            if not task.is_done():
                _log.error("the result of %s was not stored: the client closed before the server responded", what)
        self._final_completions.clear()
        for task in list(self._background):
            task.cancel()
        # Work that ends later reconnects to store its result or release its lock.
        await perform(self.native.shut_down())

    def _has_unstored(self) -> bool:
        is_storing = not all(task.is_done() for task in list(self._final_completions))
        return is_storing or any(write.is_retried for write in late_writes.of_client(self))
