"""Finds the point in a Django view where authentication has passed and the work has not begun."""

import inspect
import sys
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from functools import wraps
from typing import Any

from asgiref.sync import iscoroutinefunction
from django.contrib.auth.decorators import login_required, permission_required, user_passes_test
from django.core.exceptions import ImproperlyConfigured
from django.http import HttpRequest
from django.views import View
from django.views.decorators.http import require_POST

from .handler_call import running
from .options import SAFE_METHODS, MiddlewareSettings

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
    cls, name = _class_and_name(view, method)
    # An override inherits @idempotent, or its own work would run again around a replay from super().
    bases = (_handler_mark(vars(base).get(name)) for base in getattr(cls, "__mro__", ()))
    inherited = next((mark for mark in bases if mark and mark.settings is not None), None)
    found = (getattr(cls, MARK, None), getattr(view, MARK, None), _handler_mark(getattr(cls, name, None)) or inherited)
    return tuple(mark for mark in found if mark is not None)


def marks_route(view: Any, method: str) -> bool:
    """Whether a marked view's most specific mark is on one route or handler, and not on a whole class."""
    cls, name = _class_and_name(view, method)
    # Without these handlers, the default methods would leave a class's mark with nothing to protect.
    if not any(hasattr(cls, each) for each in ("post", "patch", "get_extra_actions")):
        return True
    on_handler = any(_handler_mark(vars(base).get(name)) for base in cls.__mro__)
    # as_view() copies the attributes of dispatch().
    return on_handler or getattr(view, MARK, None) not in (None, getattr(cls.dispatch, MARK, None))


def claim_point(view: Any, method: str) -> object:
    """The latest point that is certain to precede the view's work."""
    cls, name = _class_and_name(view, method)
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
    hooked(cls)
    return HANDLER


def _class_and_name(view: Any, method: str) -> tuple[Any, str]:
    """The class of a view, if it has one, and the name of the method that handles the request."""
    name = method.lower()
    if hasattr(view, "cls") and hasattr(view, "actions"):
        return view.cls, view.actions.get(name, name)
    return getattr(view, "view_class", None), name


def _handler_mark(handler: Any) -> Mark | None:
    return getattr(_own_handler(handler), MARK, None)


def handler_of(view: Any, method: str) -> Any:
    """The function or method that the application wrote to handle a request."""
    cls, name = _class_and_name(view, method)
    return _own_handler(view if cls is None else getattr(cls, name, None))


def _own_handler(handler: Any) -> Any:
    if getattr(handler, "__module__", None) == "rest_framework.decorators":
        # @api_view does not copy the attributes of the function that it wraps.
        handler = _closure(inspect.unwrap(handler)).get("func")
        if handler is None:
            raise ImproperlyConfigured("unsupported REST framework version: @api_view has changed; upgrade claimlock")
    return handler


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


def verify_access_checks() -> None:
    """``access_checks`` reads Django's closures. If they changed, a replay would skip authorization."""

    async def allow_async(request: HttpRequest) -> Any:
        return None

    for view in (_allow, allow_async):
        if len(access_checks(require_POST(login_required(permission_required("any")(view))))) != 2:
            raise ImproperlyConfigured("unsupported Django version: @login_required has changed; upgrade claimlock")


def _allow(request: HttpRequest) -> Any:
    return None


def _require_middleware(*args: Any) -> None:
    # Test settings often shorten MIDDLEWARE. Django's runner and pytest-django both call setup_test_environment().
    if hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data"):
        return
    for arg in args:
        # A request from RequestFactory has no resolver_match, so unit tests can call a view directly.
        if getattr(arg, "resolver_match", None) and arg.method not in SAFE_METHODS and not hasattr(arg, EXCHANGE):
            raise ImproperlyConfigured("@idempotent requires claimlock.django.IdempotencyMiddleware in MIDDLEWARE")


def hooked(cls: Any) -> Any:
    """Gives a view class a claim point between its access checks and its handler. Neither framework has one."""
    own = vars(cls).get("dispatch")
    if getattr(own, _HOOKED, None) is cls:
        return cls

    @wraps(getattr(cls, "dispatch", View.dispatch))
    def dispatch(self: Any, *args: Any, **kwargs: Any) -> Any:
        if (mark := getattr(self, MARK, None)) and mark.settings is not None:
            _require_middleware(*args)
        if hasattr(getattr(self, "request", None), EXCHANGE) and self.request.method not in SAFE_METHODS:
            if mark and mark.settings is not None and not _handler_mark(getattr(self, self.request.method.lower(), 0)):
                getattr(self.request, EXCHANGE).add_mark(mark, is_route=False)
            _gate_handler(self, self.request.method.lower())
        return own(self, *args, **kwargs) if own else super(cls, self).dispatch(*args, **kwargs)

    setattr(dispatch, _HOOKED, cls)
    cls.dispatch = dispatch
    return cls


def _gate_handler(view: Any, name: str) -> None:
    """Changes only this instance, so that method resolution in subclasses is unaffected."""

    def gate() -> None:
        if name in view.http_method_names and hasattr(view, name):
            setattr(view, name, gated(getattr(view, name), HANDLER))

    def initial(*args: Any, **kwargs: Any) -> Any:
        result = original(*args, **kwargs)
        gate()
        return result

    gate()
    if hasattr(view, "check_throttles"):
        # REST framework looks the handler up after initial(), which may replace it.
        original, view.initial = view.initial, initial


def gated(view: Callable[..., Any], point: object) -> Callable[..., Any]:
    """Wraps a view or handler method so that a request whose claim point this is gets claimed first."""

    def exchange_of(*args: Any) -> Any:
        # REST framework's request forwards attribute lookups to Django's.
        exchange = next((getattr(arg, EXCHANGE) for arg in args if hasattr(arg, EXCHANGE)), current_exchange.get(None))
        if exchange is None and isinstance(point, Mark):
            _require_middleware(*args)
        return exchange

    def call(*args: Any, **kwargs: Any) -> Any:
        if (exchange := exchange_of(*args, *kwargs.values())) is None:
            return view(*args, **kwargs)
        is_unclaimed = exchange.execution is None
        if exchange.reach(point) and (response := exchange.admit_sync(view)) is not None:
            return _finalized(response, args)
        with running(exchange.execution, view, is_unclaimed):
            return exchange.returned(view(*args, **kwargs))

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        if (exchange := exchange_of(*args, *kwargs.values())) is None:
            return await view(*args, **kwargs)
        is_unclaimed = exchange.execution is None
        if exchange.reach(point) and (response := await exchange.admit_async(view)) is not None:
            return _finalized(response, args)
        with running(exchange.execution, view, is_unclaimed):
            return exchange.returned(await view(*args, **kwargs))

    return wraps(view)(call_async if iscoroutinefunction(view) else call)


def _finalized(response: Any, args: tuple[Any, ...]) -> Any:
    """Skips REST framework's ``finalize_response``, whose overrides expect a response from the handler."""
    for arg in args[:2]:
        if (view := getattr(arg, "parser_context", {}).get("view")) is not None:
            view.finalize_response = lambda *args, **kwargs: response
    return response
