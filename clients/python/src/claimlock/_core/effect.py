"""Decides whether failed work is known to have had no effect."""

import itertools

from ..errors import NoEffect

# Orders the start of work and the use of exceptions. An exception may be reused, so a flag would not do.
_clock = itertools.count(1)


class NotStarted(NoEffect):
    """Raised by a task's decorator. It proves nothing about a step that called the task."""


def confine(error: BaseException | None) -> None:
    """Prevents a ``NoEffect`` from applying to any work that has already begun."""
    if isinstance(error, NoEffect):
        vars(error)["_last_use"] = (next(_clock), 0)


class Work:
    """The work under one claim."""

    def __init__(self) -> None:
        self._began = next(_clock)
        self.function: object = None
        """The decorated function, if one call of it is all of the work."""
        self.never_started = False

    def had_no_effect(self, error: object) -> bool:
        """Whether ``error`` preceded this work, or is a ``NoEffect`` of it and not of a claim nested in it."""
        self.never_started |= refused_by(self.function, error)
        if self.never_started:
            return True
        if not isinstance(error, NoEffect):
            return False
        used_at, used_by = vars(error).get("_last_use", (0, 0))
        if used_at > self._began and used_by != self._began:
            return False
        vars(error)["_last_use"] = (next(_clock), self._began)
        return True


class Entry:
    """Surrounds a lock decorator's call, and labels the exceptions that it raises before its function starts.

    An exception's type proves nothing, because a nested call can raise the same one after an effect.
    """

    def __init__(self, wrapper: object, function: object) -> None:
        self.started = False
        self._wrapper = wrapper
        self._function = function

    def __enter__(self) -> Entry:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None:
            return
        if not self.started or refused_by(self._function, error):
            vars(error)["_refused_by"] = id(self._wrapper)
        else:
            vars(error).pop("_refused_by", None)


def refused_by(function: object, error: object) -> bool:
    """Whether ``function`` is a locked function that raised ``error`` without running its body."""
    return getattr(error, "_refused_by", None) == id(getattr(function, "__func__", function))
