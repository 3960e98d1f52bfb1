"""Background tasks that outlive their callers."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")

_log = logging.getLogger("claimlock.http")
# The event loop keeps only weak references to tasks.
_running: set[asyncio.Task[Any]] = set()


def keep(work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Starts a task and keeps a reference to it until it finishes."""
    task = asyncio.create_task(work)
    _running.add(task)
    task.add_done_callback(_running.discard)
    return task


def log_failure(task: asyncio.Task[Any]) -> None:
    """Logs the exception of a task that is no longer awaited."""
    if not task.cancelled() and (error := task.exception()) is not None:
        _log.error("request failed after the client disconnected", exc_info=error)
