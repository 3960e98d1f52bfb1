"""Events passed to middleware hooks."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Generic, TypeAlias, TypeVar

R = TypeVar("R")


@dataclass(frozen=True)
class Event(Generic[R]):
    """Describes how the middleware handled a request."""

    request: R
    key: str
    scope: str
    operation: str
    outcome: str
    """``claimed``, ``replayed``, or a problem kind such as ``in-flight``."""
    error: Exception | None = None
    """The error, for ``on_store_error``."""


#: An observer, for example for metrics. Its exceptions are logged and ignored. It may be async in an asynchronous
#: application.
Hook: TypeAlias = Callable[[Event[R]], Any]
