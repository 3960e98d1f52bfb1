"""Events passed to middleware hooks."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class Event[R]:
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
type Hook[R] = Callable[[Event[R]], Any]
