"""Idempotency for Django and Django REST framework, under WSGI and under ASGI.

>>> MIDDLEWARE = [..., "claimlock.django.IdempotencyMiddleware"]
>>> CLAIMLOCK = {"scope": lambda request: request.user.pk, "on_lease_over": "take_over", "views": "marked"}

``request.idempotency`` holds the request's claim: a ``Handle``, or None if it has none.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any, Unpack, cast

from asgiref.sync import iscoroutinefunction, markcoroutinefunction
from django.conf import settings as django_settings
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import got_request_exception
from django.dispatch import receiver
from django.http import HttpRequest
from django.http.response import HttpResponseBase
from django.urls import Resolver404, resolve
from django.utils.module_loading import import_string

from .http.client_adapter import run
from .http.django_exchange import Exchange
from .http.django_response import AsgiInterface, ServerInterface, WsgiInterface, close_unsent, response_of
from .http.django_views import (
    EXCHANGE,
    MARK,
    Mark,
    current_exchange,
    gated,
    hooked,
    marks_of,
    marks_route,
    verify_access_checks,
)
from .http.guard import Guard
from .http.handle import Handle
from .http.options import SAFE_METHODS, BadOptions, MiddlewareSettings, Options, lease_over_policy
from .http.tasks import keep
from .request import OnLeaseOver

__all__ = ["Handle", "IdempotencyMiddleware", "idempotent", "not_idempotent"]


# These options accept a dotted path, because settings cannot import modules that import models.
_FUNCTIONS = frozenset(
    {"client", "scope", "fingerprint", "operation", "stored_statuses", "response_headers", "store_as", "restore"}
    | {"on_claimed", "on_replayed", "on_conflict", "on_mismatch", "on_lost", "on_store_error", "problem_body"}
)
# For Django's admin and login pages: a browser form cannot send a key.
_KEY_OPTIONAL = Mark({"required": False})
# For a URL that inner middleware may still route: only the marks that the request reaches protect it.
_UNRESOLVED = Mark({})


def idempotent[V: Callable[..., Any]](**settings: Unpack[MiddlewareSettings[HttpRequest]]) -> Callable[[V], V]:
    """Protects a view function, view class or handler method. The options override ``settings.CLAIMLOCK``.

    Write it below authentication decorators. It requires ``IdempotencyMiddleware``.
    """
    if "on_lease_over" in settings:
        settings["on_lease_over"] = lease_over_policy(settings["on_lease_over"])
    mark = Mark(settings)

    def decorate(view: V) -> V:
        marked = hooked(view) if isinstance(view, type) else gated(view, mark)
        setattr(marked, MARK, mark)
        return cast("V", marked)

    return decorate


def not_idempotent[V: Callable[..., Any]](view: V) -> V:
    """Exempts a view from the middleware."""
    setattr(view, MARK, Mark(None))
    return view


class IdempotencyMiddleware:
    """Runs each request once. Configure it in ``settings.CLAIMLOCK``; ``MiddlewareSettings`` lists the options.

    The additional option ``views`` is ``"all"`` (the default), or ``"marked"`` to protect only ``@idempotent`` views.
    List this middleware after authentication and GZipMiddleware.
    """

    sync_capable = True
    async_capable = True

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        self._async = iscoroutinefunction(get_response)
        self._interface: ServerInterface = AsgiInterface(get_response) if self._async else WsgiInterface(get_response)
        # Django looks these hooks up by name, and calls coroutine functions without a thread switch.
        self.process_view: Callable[..., Any] = _view_reached
        self.process_exception: Callable[..., Any] = _view_raised
        if self._async:
            markcoroutinefunction(self)
            self.process_view = _view_reached_async
            self.process_exception = _view_raised_async
        self._settings, self._only_marked = _read_settings()
        self._guard_of = lru_cache(maxsize=1024)(self._guard)
        # Report invalid settings at startup.
        self._guard_of((), False)
        verify_access_checks()

    def __call__(self, request: HttpRequest) -> HttpResponseBase | Awaitable[HttpResponseBase]:
        """Serves a request."""
        if self._async:
            return self._serve_shielded(request)
        return run(self._serve(request))

    async def _serve_shielded(self, request: HttpRequest) -> HttpResponseBase:
        """Django cancels this when the client disconnects. The view keeps running, and its response is stored."""
        work = keep(self._serve(request))
        try:
            return await asyncio.shield(work)
        except asyncio.CancelledError:
            work.add_done_callback(close_unsent)
            raise

    async def _serve(self, request: HttpRequest) -> HttpResponseBase:
        request.idempotency = None  # type: ignore[attr-defined]
        exchange = Exchange(request, self._interface, *self._marks_of(request), self._guard_of)
        setattr(request, EXCHANGE, exchange)
        token = current_exchange.set(exchange)
        try:
            return await exchange.respond()
        finally:
            current_exchange.reset(token)

    def _marks_of(self, request: HttpRequest) -> tuple[tuple[Mark, ...] | None, bool]:
        """The marks, or None if the request is exempt, and whether the last one is on one route."""
        if request.method in SAFE_METHODS:
            return None, False
        try:
            match = resolve(request.path_info, getattr(request, "urlconf", None))
        except Resolver404:
            return (_UNRESOLVED,), False
        marks = marks_of(match.func, request.method or "")
        if marks or self._only_marked:
            is_exempt = marks and marks[-1].settings is None
            return None if is_exempt else marks, marks_route(match.func, request.method or "")
        bases = getattr(match.func, "view_class", object).__mro__
        is_form = "admin" in match.app_names or any(base.__module__ == "django.contrib.auth.views" for base in bases)
        return (_KEY_OPTIONAL,) if is_form else (), False

    def _guard(self, marks: tuple[Mark, ...], is_route: bool) -> Guard[HttpRequest, Any] | None:
        if (self._only_marked and not marks) or marks == (_UNRESOLVED,):
            return None
        settings = self._settings.copy()
        overrides = [mark.settings for mark in marks if mark.settings]
        for override in overrides:
            settings.update(override)
        if any(override.get("on_lease_over") is OnLeaseOver.MARK_UNCERTAIN for override in overrides):
            settings["on_lease_over"] = OnLeaseOver.MARK_UNCERTAIN
        try:
            options = Options.of(settings, all_writes=is_route and "methods" not in (marks[-1].settings or {}))
        except BadOptions as error:
            raise ImproperlyConfigured(f"settings.CLAIMLOCK: {error}") from error
        if options.scope is not None:
            # request.user queries the database, which Django forbids on the event loop.
            options = replace(options, scope=partial(self._interface.call, options.scope))
        return Guard(options, self._interface.port(options.client), response_of)


def _view_reached(request: HttpRequest, view: Any, args: Any, kwargs: Any) -> HttpResponseBase | None:
    exchange: Exchange | None = getattr(request, EXCHANGE, None)
    return exchange.admit_sync(view) if exchange is not None and exchange.enter(view) else None


def _view_raised(request: HttpRequest, exception: Exception) -> None:
    """Records the exception before Django converts it to a response."""
    exchange = getattr(request, EXCHANGE, None)
    if exchange is not None:
        exchange.raised = exception


async def _view_reached_async(request: HttpRequest, view: Any, args: Any, kwargs: Any) -> HttpResponseBase | None:
    exchange: Exchange | None = getattr(request, EXCHANGE, None)
    return await exchange.admit_async(view) if exchange is not None and exchange.enter(view) else None


async def _view_raised_async(request: HttpRequest, exception: Exception) -> None:
    _view_raised(request, exception)


def _read_settings() -> tuple[MiddlewareSettings[HttpRequest], bool]:
    given = dict(getattr(django_settings, "CLAIMLOCK", {}))
    views = given.pop("views", "all")
    if views not in ("all", "marked"):
        raise ImproperlyConfigured('settings.CLAIMLOCK: views must be "all" or "marked"')
    if "on_lease_over" in given:
        try:
            lease_over_policy(given["on_lease_over"])
        except BadOptions as error:
            raise ImproperlyConfigured(f"settings.CLAIMLOCK: {error}") from error
    for name in _FUNCTIONS & given.keys():
        if isinstance(given[name], str):
            given[name] = import_string(given[name])
    return cast("MiddlewareSettings[HttpRequest]", given), views == "marked"


@receiver(got_request_exception, dispatch_uid="claimlock")
def _note_uncaught(sender: Any, request: HttpRequest | None = None, **kwargs: Any) -> None:
    """Records an exception that becomes a 500. Django does not send this signal for handled ones such as Http404."""
    exchange: Exchange | None = getattr(request, EXCHANGE, None)
    if exchange is not None:
        exchange.uncaught = True
        exchange.raised = exchange.raised or sys.exc_info()[1]
