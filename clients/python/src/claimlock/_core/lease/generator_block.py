"""Interrupts a lock's block that is inside an async generator.

While the generator is suspended at a ``yield``, its task runs the reader's code, so cancelling the task would miss the
block. Throwing into the generator would end it, and the reader would take that for the end of the data. Instead, a
``sys.monitoring`` callback raises in the generator when it resumes.
"""

import asyncio
import inspect
import sys
from types import FrameType

from ..util import monitoring

_ASYNC_FRAME = inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR

_was_cancelled: dict[FrameType, bool] = {}


def enclosing(frame: FrameType | None) -> FrameType | None:
    """The innermost async generator that awaits this frame. An ``asynccontextmanager`` is part of its caller."""
    while frame is not None and frame.f_code.co_flags & _ASYNC_FRAME:
        caller = frame.f_back
        if frame.f_code.co_flags & inspect.CO_ASYNC_GENERATOR and (not caller or caller.f_code.co_name != "__aenter__"):
            return frame
        frame = caller
    return None


def is_at_yield(frame: FrameType) -> bool:
    generator = frame.f_generator
    return inspect.isasyncgen(generator) and not generator.ag_running


def cancel_on_resume(frame: FrameType) -> bool:
    """Raises ``CancelledError`` in the generator before it runs again. Returns False if no tool ID is free."""
    try:
        monitoring.watch(frame.f_code, sys.monitoring.events.PY_RESUME, _on_resume)
    except RuntimeError:
        return False
    _was_cancelled[frame] = False
    return True


def forget(frame: FrameType) -> bool:
    """Undoes ``cancel_on_resume``. Returns whether the generator has been cancelled."""
    return _was_cancelled.pop(frame, False)


def _on_resume(*_: object) -> None:
    # A generator that is being closed only runs its cleanup.
    if _was_cancelled.get(frame := sys._getframe(1)) is False and not isinstance(sys.exception(), GeneratorExit):
        _was_cancelled[frame] = True
        raise asyncio.CancelledError
