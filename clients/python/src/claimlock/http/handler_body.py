"""Proves that a handler's own body has started, as opposed to the decorators and dependencies around it.

A rate limiter's 429 and a provider's look the same from outside the decorators, and no framework has a hook inside
them. The interpreter does: ``sys.monitoring`` reports the start of one function, and costs nothing for the others.
"""

import inspect
import sys
from annotationlib import Format
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from types import CodeType, FunctionType
from typing import Any

from .._core.util import monitoring

# These choose a handler method, which may have decorators of its own.
_DISPATCHERS = ("dispatch", "dispatch_request")

# Never reset, because Django calls the view after our hook has returned. A stale value affects only its own request.
_current: ContextVar[HandlerBody | None] = ContextVar("claimlock_handler_body", default=None)


class HandlerBody:
    """The body of one request's handler."""

    def __init__(self) -> None:
        self.has_started = False
        self.codes: list[CodeType] = []

    def expect(self, handler: object) -> None:
        """Watches for the start of the handler's body, in this context and those that are copied from it."""
        if (code := _code_of(handler)) is not None:
            self.codes.append(code)
            _current.set(self)
            monitoring.watch(code, sys.monitoring.events.PY_START, _on_start)


def _on_start(code: CodeType, offset: int) -> None:
    if (body := _current.get()) is not None and code in body.codes:
        body.has_started = True


def _code_of(handler: Any) -> CodeType | None:
    """The code inside all decorators, or None if that cannot be identified."""
    handler = inspect.unwrap(handler)
    if isinstance(handler, partial):
        return _code_of(handler.func)
    if inspect.ismethod(handler):
        return _code_of(handler.__func__)
    if not inspect.isfunction(handler) or handler.__code__.co_name in _DISPATCHERS or _is_wrapper(handler):
        return None
    return handler.__code__


def _is_wrapper(function: FunctionType) -> bool:
    """Recognises a decorator without ``functools.wraps``: a closure that can pass its arguments on."""
    code = function.__code__
    if set(code.co_freevars) <= {"__class__"}:
        return False
    if code.co_flags & (inspect.CO_VARARGS | inspect.CO_VARKEYWORDS):
        return True
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # The cell is empty.
            if inspect.isfunction(inner := cell.cell_contents) and _parameters(inner) == _parameters(function):
                return True
    return False


def _parameters(function: FunctionType) -> list[str]:
    return list(inspect.signature(function, annotation_format=Format.FORWARDREF).parameters)
