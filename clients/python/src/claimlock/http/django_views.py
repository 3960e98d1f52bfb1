"""Finds the point in a Django view where authentication has passed and the work has not begun."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from functools import wraps
from types import FunctionType
from typing import Any

from asgiref.sync import iscoroutinefunction
from django.contrib.auth.decorators import user_passes_test
from django.http import HttpRequest

from .options import MiddlewareSettings

_log = logging.getLogger("claimlock.http")

MARK = "claimlock_mark"
#: The request attribute that holds its ``Exchange``.
EXCHANGE = "_claimlock_exchange"
#: The same object, for a view behind a decorator that does not pass the request on.
current_exchange: ContextVar[Any] = ContextVar("claimlock_exchange")
#: Claim points other than a ``Mark``: before the view, and before the handler method of a class-based view.
VIEW, HANDLER = object(), object()

_HOOKED = "_claimlock_hooked"
_STOCK_DECORATORS = ("django.contrib.auth.decorators", "django.views.decorators.")
_FRAMEWORK = ("django.", "rest_framework.")


@dataclass(eq=False)
class Mark:
    """The options of one ``@idempotent``; None for ``@not_idempotent``."""

    settings: MiddlewareSettings[HttpRequest] | None


def marks_of(view: Any, method: str) -> tuple[Mark, ...]:
    """The marks on a view's class, on the view and on its handler, least specific first."""
    cls, name = _handler_of(view, method)
    found = (getattr(cls, MARK, None), getattr(view, MARK, None), _handler_mark(getattr(cls, name, None)))
    return tuple(mark for mark in found if mark is not None)


def claim_point(view: Any, method: str) -> object:
    """The latest point that is certain to precede the view's work."""
    cls, name = _handler_of(view, method)
    if cls is None:
        return getattr(view, MARK, VIEW)
    handler = getattr(cls, name, None)
    if (mark := _handler_mark(handler)) is not None:
        return mark
    is_rest = handler is not None and hasattr(cls, "check_throttles")
    dispatchers = [vars(base)["dispatch"] for base in cls.__mro__ if "dispatch" in vars(base)]
    if not is_rest and not all(dispatch.__module__.startswith(_FRAMEWORK) for dispatch in dispatchers):
        # The application's own dispatch() may do the work itself.
        return VIEW
    if handler is not None and getattr(handler, _HOOKED, None) is not handler:
        # Neither framework has a hook between its access checks and the handler, so the class gets one.
        declared = inspect.getattr_static(cls, name)
        if not isinstance(declared, FunctionType | staticmethod):
            return VIEW
        hook = gated(handler, HANDLER)
        setattr(hook, _HOOKED, hook)
        setattr(cls, name, staticmethod(hook) if isinstance(declared, staticmethod) else hook)
    return HANDLER


def _handler_of(view: Any, method: str) -> tuple[Any, str]:
    """The class of a view, if it has one, and the name of the method that handles the request."""
    name = method.lower()
    if hasattr(view, "cls") and hasattr(view, "actions"):
        return view.cls, view.actions.get(name, name)
    return getattr(view, "view_class", None), name


def _handler_mark(handler: Any) -> Mark | None:
    if getattr(handler, "__module__", None) == "rest_framework.decorators":
        # @api_view does not copy the attributes of the function that it wraps.
        handler = _closure(inspect.unwrap(handler)).get("func")
    return getattr(handler, MARK, None)


def _closure(function: Any) -> dict[str, Any]:
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    return {name: cell.cell_contents for name, cell in cells}


def access_checks(view: Any) -> list[Callable[[HttpRequest], Any]]:
    """The view's ``login_required``, ``permission_required`` and ``user_passes_test``; each returns None or a refusal.

    The search stops at the first third-party decorator, which may be the one that sets ``request.user``.
    """
    checks: list[Callable[[HttpRequest], Any]] = []
    while (module := getattr(view, "__globals__", {}).get("__name__", "")).startswith(_STOCK_DECORATORS):
        if module == user_passes_test.__module__ and (test := _closure(view).get("test_func")):
            checks.append(user_passes_test(test, view.login_url, view.redirect_field_name)(_allow))
        view = getattr(view, "__wrapped__", None)
    return checks


def _allow(request: HttpRequest) -> Any:
    return None


def gated(view: Callable[..., Any], point: object) -> Callable[..., Any]:
    """Wraps a view or handler method so that a request whose claim point this is gets claimed first."""

    def due(*args: Any) -> Any:
        # REST framework's request forwards attribute lookups to Django's.
        exchange = next((getattr(arg, EXCHANGE) for arg in args if hasattr(arg, EXCHANGE)), current_exchange.get(None))
        if exchange is None and isinstance(point, Mark):
            _log.warning("@idempotent has no effect: add claimlock.django.IdempotencyMiddleware to MIDDLEWARE")
        return exchange if exchange is not None and exchange.reach(point) else None

    def call(*args: Any, **kwargs: Any) -> Any:
        if (exchange := due(*args, *kwargs.values())) and (response := exchange.admit_sync(view)) is not None:
            return _finalized(response, args)
        return view(*args, **kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        if (exchange := due(*args, *kwargs.values())) and (response := await exchange.admit_async(view)) is not None:
            return _finalized(response, args)
        return await view(*args, **kwargs)

    return wraps(view)(call_async if iscoroutinefunction(view) else call)


def _finalized(response: Any, args: tuple[Any, ...]) -> Any:
    """Skips REST framework's ``finalize_response``, whose overrides expect a response from the handler."""
    for arg in args[:2]:
        if (view := getattr(arg, "parser_context", {}).get("view")) is not None:
            view.finalize_response = lambda *args, **kwargs: response
    return response
