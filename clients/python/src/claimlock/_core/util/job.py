"""Runs a coroutine on the core's loop for another thread."""

import asyncio
import concurrent.futures
from collections.abc import Callable, Coroutine
from typing import Any

from .event_loop import EventLoop


class Job[T]:
    """A coroutine that runs in its creator's context. ``on_done`` is called on the loop when it ends.

    Unlike ``asyncio.run_coroutine_threadsafe``, it needs no locks, and wakes the caller in the coroutine's last step.
    """

    _task: asyncio.Task[None]
    _result: T

    def __init__(
        self, loop: EventLoop, make: Callable[[], Coroutine[Any, Any, T]], on_done: Callable[[], object]
    ) -> None:
        self._loop = loop
        self._errors: list[BaseException] = []
        work = make()
        try:
            loop.post(self._start, work, on_done)
        except BaseException:
            # After a KeyboardInterrupt, only the loop knows whether the coroutine was posted.
            loop.post(self._close_unless_started, work)
            raise

    def _close_unless_started(self, work: Coroutine[Any, Any, T]) -> None:
        if not hasattr(self, "_task"):
            work.close()

    def _start(self, work: Coroutine[Any, Any, T], on_done: Callable[[], object]) -> None:
        self._task = self._loop.create_task(self._run(work, on_done))

    async def _run(self, work: Coroutine[Any, Any, T], on_done: Callable[[], object]) -> None:
        try:
            self._result = await work
        except asyncio.CancelledError:
            # An asynchronous caller must not mistake this for its own cancellation.
            self._errors.append(concurrent.futures.CancelledError())
        except BaseException as error:
            self._errors.append(error)
        on_done()

    def result(self) -> T:
        """Returns or raises the outcome. Call it once, after ``on_done``."""
        if self._errors:
            # The traceback refers to this job, so keeping the error would create a reference cycle.
            raise self._errors.pop()
        return self._result

    def cancel(self) -> None:
        """Cancels the coroutine, but not before its first step, so that its cleanup code always runs. Thread-safe."""
        self._loop.post(lambda: self._loop.call_soon(self._task.cancel))
