"""Idempotency for FastAPI routers. A key is claimed, or its response replayed, after all dependencies have passed.

>>> payments = APIRouter(route_class=idempotent_route(scope=Depends(user_id), on_lease_over="mark_uncertain"))
>>> @payments.post("/payments")
... async def pay(payment: Payment, claim: Claimed) -> Receipt: ...
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from functools import cache, partial
from typing import Annotated, Any, ClassVar, Unpack

from fastapi import Depends, Response, params
from fastapi import Request as FastAPIRequest
from fastapi.exceptions import RequestValidationError
from fastapi.routing import APIRoute

from .http.asgi_exchange import MIDDLEWARE, SKIPPED, Exchange, asgi_guard
from .http.asgi_request import Receive, Request, Scope, Send
from .http.fastapi_commit import watch_routes
from .http.fastapi_endpoint import claim_of, gated, resolve_skipped, ungated
from .http.guard import EXECUTION, Guard
from .http.handle import AsyncHandle
from .http.options import SAFE_METHODS, MiddlewareSettings, Options
from .request import OnLeaseOver

__all__ = ["Claimed", "idempotent", "idempotent_route", "not_idempotent"]


_log = logging.getLogger("claimlock.http")

_MARK = "claimlock_mark"
_SCOPE = "claimlock.scope"


def idempotent[F: Callable[..., Any]](**settings: Unpack[MiddlewareSettings[Request]]) -> Callable[[F], F]:
    """Protects one endpoint of an ``idempotent_route``, with overrides. Write it below the route decorator."""
    _check_plain_routes()

    def mark(endpoint: F) -> F:
        setattr(endpoint, _MARK, settings)
        return endpoint

    return mark


def not_idempotent[F: Callable[..., Any]](endpoint: F) -> F:
    """Exempts an endpoint. Write it below the route decorator."""
    setattr(endpoint, _MARK, None)
    return endpoint


@cache
def _check_plain_routes() -> None:
    """Wraps ``APIRoute.handle`` once. FastAPI has no hook through which a decorator could see its endpoint's route."""
    watch_routes()
    original = APIRoute.handle

    async def handle(self: APIRoute, scope: Scope, receive: Receive, send: Send) -> None:
        mark = None if isinstance(self, _IdempotentRoute) else getattr(self.endpoint, _MARK, None)
        if mark is not None and _covers(mark, scope["method"]) and scope["method"] in (self.methods or ()):
            if MIDDLEWARE not in scope and SKIPPED in scope:
                scope[MIDDLEWARE] = scope[SKIPPED].options
                return await Exchange(scope[SKIPPED], scope, receive, send).serve(partial(handle, self))
            message = f"@idempotent on {self.name} has no effect: its router must use idempotent_route"
            if MIDDLEWARE not in scope or _is_stricter(mark, scope[MIDDLEWARE]):
                if EXECUTION in scope:
                    scope[EXECUTION].rejected = True
                raise RuntimeError(message)
            _log.warning(message)
        await original(self, scope, receive, send)

    APIRoute.handle = handle  # type: ignore[method-assign]


def _covers(mark: MiddlewareSettings[Request], method: str) -> bool:
    return method in map(str.upper, mark["methods"]) if "methods" in mark else method not in SAFE_METHODS


def _is_stricter(mark: MiddlewareSettings[Request], outer: Options[Request]) -> bool:
    return (
        OnLeaseOver(mark.get("on_lease_over", "take_over")) not in (OnLeaseOver.TAKE_OVER, outer.on_lease_over)
        or mark.get("scope", outer.scope) != outer.scope
        or (mark.get("required", False) and not outer.required)
        or (outer.fail_open and not mark.get("fail_open", True))
    )


class _IdempotentRoute(APIRoute):
    settings: ClassVar[MiddlewareSettings[Request]]

    def __init__(self, path: str, endpoint: Callable[..., Any], **options: Any) -> None:
        endpoint = ungated(endpoint)
        self._unmarked = None if hasattr(endpoint, _MARK) else endpoint
        self._guard: Guard[Request, Any] | None = None
        mark: Any = getattr(endpoint, _MARK, {})
        if mark is not None:
            self._guard = self._guard_of(mark, is_marked=self._unmarked is None)
            if any(self._guard.options.protects(method.upper()) for method in options.get("methods") or ["GET"]):
                endpoint = gated(path, endpoint, _scope_dependency(mark.get("scope", self.settings.get("scope"))))
        super().__init__(path, endpoint, **options)

    def _guard_of(self, mark: MiddlewareSettings[Request], is_marked: bool) -> Guard[Request, Any]:
        settings: MiddlewareSettings[Request] = {**self.settings, **mark}
        if isinstance(settings.get("scope"), params.Depends):
            settings["scope"] = _resolved_scope
        return asgi_guard(settings, all_writes=is_marked and "methods" not in mark)

    def get_route_handler(self) -> Callable[[FastAPIRequest], Coroutine[Any, Any, Response]]:
        handler = super().get_route_handler()

        async def handle(request: FastAPIRequest) -> Response:
            try:
                return await handler(request)
            except RequestValidationError as error:
                return resolve_skipped(request, error)
            except asyncio.CancelledError:
                if (execution := request.scope.get(EXECUTION)) and execution.started:
                    execution.handlers.cancelled(self.endpoint)
                raise

        return handle

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        if (mark := getattr(self._unmarked, _MARK, None)) is not None:
            # The mark was added after the route was built, which is too late to change its dependencies.
            is_ungated = self.endpoint is self._unmarked and not SAFE_METHODS.issuperset(self.methods or ())
            if is_ungated or "methods" in mark or isinstance(mark.get("scope"), params.Depends):
                raise RuntimeError(f"@idempotent on {self.name} must be written below the route decorator")
            self._guard, self._unmarked = self._guard_of(mark, is_marked=True), None
        scope.setdefault("state", {}).setdefault("idempotency", None)
        method = scope["method"]
        if self._guard is None or not self._guard.options.protects(method) or method not in (self.methods or ()):
            return await super().handle(scope, receive, send)
        await Exchange(self._guard, scope, receive, send).serve(super().handle, deferred=True)


def _scope_dependency(scope: object) -> Any:
    """For ``scope=Depends(...)``, a dependency that saves the result for ``_resolved_scope``."""

    async def save(request: FastAPIRequest, value: Any = scope) -> None:
        request.scope[_SCOPE] = value

    return Depends(save) if isinstance(scope, params.Depends) else None


def _resolved_scope(request: Request) -> Any:
    if _SCOPE not in request.scope:
        raise RuntimeError("a dependency needs Claimed before the scope is known: make it a parameter of the endpoint")
    return request.scope[_SCOPE]


def idempotent_route(**settings: Unpack[MiddlewareSettings[Request]]) -> type[APIRoute]:
    """Returns a ``route_class`` that runs each request once. ``MiddlewareSettings`` lists the options.

    ``scope`` may also be ``Depends(dependency)``, where the dependency returns the user's id.
    """
    return type("IdempotentRoute", (_IdempotentRoute,), {"settings": settings})


#: Annotates an endpoint parameter that receives the request's claim, or None if it has none.
Claimed = Annotated[AsyncHandle | None, Depends(claim_of)]
