"""Cancels an ``async with`` block when its lock is lost."""

import asyncio
import sys
from types import FrameType
from typing import Any

from ...errors import Loss
from ..background import Cancel
from . import generator_block
from .loss import LossState


class CancelOnLoss:
    """Cancels the calling task if the lease is lost between ``start`` and ``stop``. Use on that task's loop."""

    def __init__(self, state: LossState) -> None:
        self._state = state
        self._task: asyncio.Task[Any] | None = None
        self._stop_watching: Cancel = lambda: None
        self._cancelling = 0
        self._generator: FrameType | None = None
        self._was_cancelled = self._cancels_on_resume = False

    def start(self) -> None:
        self._task = asyncio.current_task()
        self._cancelling = self._task.cancelling() if self._task else 0
        self._generator = generator_block.enclosing(sys._getframe(1))
        self._was_cancelled = self._cancels_on_resume = False
        self._stop_watching = self._state.on_loss(self._cancel, asyncio.get_running_loop())

    def _cancel(self, _: Loss) -> None:
        if self._task is None:
            return
        # A generator can outlive the task that entered its block.
        if self._generator is not None and (generator_block.is_at_yield(self._generator) or self._task.done()):
            self._cancels_on_resume = generator_block.cancel_on_resume(self._generator)
        if not self._cancels_on_resume:
            self._was_cancelled = True
            self._task.cancel()

    def stop(self, error: BaseException | None) -> bool:
        """Returns whether the lease loss was the only reason that the block was cancelled."""
        task, self._task = self._task, None
        self._stop_watching()
        generator, self._generator = self._generator, None
        if generator is not None and self._cancels_on_resume:
            return generator_block.forget(generator) and isinstance(error, asyncio.CancelledError)
        if task is None or not self._was_cancelled:
            return False
        cancelled_externally = task.uncancel() > self._cancelling
        return isinstance(error, asyncio.CancelledError) and not cancelled_externally
