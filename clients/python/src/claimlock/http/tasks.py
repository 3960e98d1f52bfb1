"""Background tasks that outlive their callers."""

import asyncio
import logging
from collections.abc import Coroutine
from typing import Any

from .._core.waiting import wake

_log = logging.getLogger("claimlock.http")
# The event loop keeps only weak references to tasks.
_running: set[asyncio.Task[Any]] = set()


def keep[T](work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Starts a task and keeps a reference to it until it finishes."""
    task = asyncio.create_task(work)
    _running.add(task)
    task.add_done_callback(_running.discard)
    return task


def shielded(work: Coroutine[Any, Any, None]) -> asyncio.Future[None]:
    """Starts a task and returns a future for its outcome. If that future ends first, the task continues."""
    outcome: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def run() -> None:
        await work
        # A callback, as in asyncio.shield, would take one more iteration of the loop.
        wake(outcome)
        if task := asyncio.current_task():
            task.remove_done_callback(report)
            _running.discard(task)

    def report(task: asyncio.Task[None]) -> None:
        _running.discard(task)
        # The task may have been cancelled before it started.
        work.close()
        if outcome.done():
            log_failure(task)
        elif task.cancelled():
            outcome.cancel()
        elif (error := task.exception()) is not None:
            outcome.set_exception(error)

    task = asyncio.create_task(run())
    _running.add(task)
    task.add_done_callback(report)
    return outcome


def log_failure(task: asyncio.Task[Any]) -> None:
    """Logs the exception of a task that is no longer awaited."""
    if not task.cancelled() and (error := task.exception()) is not None:
        _log.error("request failed after the client disconnected", exc_info=error)
