"""Runs a step's coroutines on the caller's side: in its thread with a blocking driver, otherwise on its loop."""

import asyncio
import contextlib
import random
import time
from collections.abc import Coroutine, Iterator
from typing import Any

from ..util.clock import monotonic

# The event loop keeps only weak references to tasks.
_tasks: set[asyncio.Task[Any]] = set()


def block[T](work: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that never suspends, because its driver blocks."""
    try:
        work.send(None)
    except StopIteration as done:
        result: T = done.value
        return result
    raise AssertionError("a blocking step suspended")


async def sleep(seconds: float, *, is_async: bool) -> None:
    if is_async:
        await asyncio.sleep(seconds)
    else:
        time.sleep(seconds)  # noqa: ASYNC251


def backoff(longest: float) -> Iterator[float]:
    """The pauses between tries, in seconds: exponential, with jitter."""
    pause = min(0.25, longest)
    while True:
        yield pause * random.uniform(0.5, 1.0)
        pause = min(2 * pause, longest)


def spawn[T](work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Starts a task that may outlive its caller, in which case its error is discarded."""
    task = asyncio.create_task(work)
    _tasks.add(task)
    task.add_done_callback(_forget)
    return task


def _forget(task: asyncio.Task[Any]) -> None:
    _tasks.discard(task)
    if not task.cancelled():
        task.exception()


async def linger(task: asyncio.Task[Any], seconds: float) -> None:
    """Lets a cancelled caller wait for a task. An AnyIO cancel scope cancels the caller again at every await."""
    deadline = monotonic() + seconds
    while not task.done() and (left := deadline - monotonic()) > 0:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.wait([task], timeout=left)
