"""Blocks that are cancelled where their lock is lost."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

from ..errors import Loss
from .loss import LossState


class Guarding:
    """Cancels the task that started it when a loss is told, until it is stopped. Used on the task's own loop."""

    def __init__(self, state: LossState) -> None:
        self._state = state
        self._task: asyncio.Task[Any] | None = None
        self._cancelling = 0
        self._was_cancelled = False

    def start(self) -> None:
        self._task = asyncio.current_task()
        self._loop = asyncio.get_running_loop()
        # What Python 3.10 cannot tell, it does not ask.
        self._cancelling = self._task.cancelling() if hasattr(self._task, "cancelling") else 0  # type: ignore[union-attr]
        self._was_cancelled = False
        self._state.on_loss(self._tell)

    def _tell(self, _: Loss) -> None:
        # A loop that is closed has no block that goes on.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._cancel)

    def _cancel(self) -> None:
        if self._task is not None:
            self._was_cancelled = True
            self._task.cancel()

    def stop(self, error: BaseException | None) -> bool:
        """Whether the block ended because it was cancelled here, and for no other reason."""
        task, self._task = self._task, None
        self._state.forget(self._tell)
        if task is None or not self._was_cancelled:
            return False
        is_also_others = hasattr(task, "uncancel") and task.uncancel() > self._cancelling
        return isinstance(error, asyncio.CancelledError) and not is_also_others
