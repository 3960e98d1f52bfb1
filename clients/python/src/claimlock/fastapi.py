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
from starlette.routing import Route

from .http.asgi_exchange import MIDDLEWARE, SKIPPED, Exchange, asgi_guard
from .http.asgi_request import Receive, Request, Scope, Send
from .http.fastapi_commit import watch_routes
from .http.fastapi_endpoint import claim_of, depends_on, gated, resolve_skipped, ungated
from .http.fastapi_routers import MARK, SETTINGS, watch_routers
from .http.guard import EXECUTION, Guard
from .http.handle import AsyncHandle
from .http.incoming import Headers
from .http.options import SAFE_METHODS, MiddlewareSettings, Options, status_filter
from .http.timeouts import watch_handlers
from .request import OnLeaseOver

__all__ = ["Claimed", "idempotent", "idempotent_route", "not_idempotent"]


_log = logging.getLogger("claimlock.http")

_SCOPE = "claimlock.scope"
_REQUEST = "claimlock.request"
# If one of these is ignored, a retry can run again, or receive a response that it should not.
_DECISIVE = (
    "scope",
    "header",
    "fingerprint",
    "operation",
    "retention",
    "response_retention",
    "response_headers",
    "store_as",
)


def idempotent[F: Callable[..., Any]](**settings: Unpack[MiddlewareSettings[Request]]) -> Callable[[F], F]:
    """Protects one endpoint of an ``idempotent_route``, with overrides. Write it below the route decorator."""
    watch_routes()
    watch_handlers(Route)
    _check_plain_routes(APIRoute)
    _check_plain_routes(Route)

    def mark(endpoint: F) -> F:
        if hasattr(endpoint, "routes"):
            raise TypeError("@idempotent cannot protect a router: create it with route_class=idempotent_route(...)")
        setattr(endpoint, MARK, settings)
        return endpoint

    return mark


def not_idempotent[F: Callable[..., Any]](endpoint: F) -> F:
    """Exempts an endpoint. Write it below the route decorator.

    Given a router or a mounted application without ``idempotent_route``, it lets a protected router include that.
    """
    watch_routers()
    setattr(endpoint, MARK, None)
    return endpoint


@cache
def _check_plain_routes(route_class: type[Route]) -> None:
    """Wraps ``handle`` once. FastAPI has no hook through which a decorator could see its endpoint's route."""
    original = route_class.handle

    async def handle(self: Route, scope: Scope, receive: Receive, send: Send) -> None:
        mark = None if isinstance(self, _IdempotentRoute) else getattr(self.endpoint, MARK, None)
        if mark is not None and _covers(mark, scope["method"]) and scope["method"] in (self.methods or ()):
            if MIDDLEWARE not in scope and SKIPPED in scope:
                scope[MIDDLEWARE] = scope[SKIPPED].options
                return await Exchange(scope[SKIPPED], scope, receive, send).serve(partial(handle, self))
            message = f"@idempotent on {self.name} has no effect: its router must use idempotent_route"
            if MIDDLEWARE not in scope or _changes_outcome(mark, scope[MIDDLEWARE]):
                if EXECUTION in scope:
                    scope[EXECUTION].rejected = True
                raise RuntimeError(message)
            _log.warning(message)
        await original(self, scope, receive, send)

    route_class.handle = handle  # type: ignore[method-assign]


def _covers(mark: MiddlewareSettings[Request], method: str) -> bool:
    return method in map(str.upper, mark["methods"]) if "methods" in mark else method not in SAFE_METHODS


def _changes_outcome(mark: MiddlewareSettings[Request], outer: Options[Request]) -> bool:
    stores = status_filter(mark.get("stored_statuses", outer.stores))
    return (
        OnLeaseOver(mark.get("on_lease_over", "take_over")) not in (OnLeaseOver.TAKE_OVER, outer.on_lease_over)
        or any(value != getattr(outer, name) for name, value in mark.items() if name in _DECISIVE)
        or any(stores(status) != outer.stores(status) for status in range(200, 600))
        or (mark.get("required", False) and not outer.required)
        or (outer.fail_open and not mark.get("fail_open", True))
    )


class _IdempotentRoute(APIRoute):
    claimlock_settings: ClassVar[MiddlewareSettings[Request]]

    def __init__(self, path: str, endpoint: Callable[..., Any], **options: Any) -> None:
        endpoint = ungated(endpoint)
        self._unmarked = None if hasattr(endpoint, MARK) else endpoint
        self._guard: Guard[Request, Any] | None = None
        self._defers_scope = False
        mark: Any = getattr(endpoint, MARK, {})
        if mark is not None:
            self._guard = self._guard_of(mark, is_marked=self._unmarked is None)
            methods = [method.upper() for method in options.get("methods") or ["GET"]]
            scope = mark.get("scope", self.claimlock_settings.get("scope"))
            if any(self._guard.options.protects(method, has_key=True) for method in methods):
                if isinstance(scope, params.Depends) and not any(map(self._guard.options.protects, methods)):
                    # A request without a key is unprotected, so it must not gain a dependency that can refuse it.
                    calls = [endpoint, *(each.dependency for each in options.get("dependencies") or ())]
                    self._defers_scope = not depends_on(path, calls, scope.dependency)
                endpoint = gated(path, endpoint, None if self._defers_scope else _scope_dependency(scope))
        super().__init__(path, endpoint, **options)

    def _guard_of(self, mark: MiddlewareSettings[Request], is_marked: bool) -> Guard[Request, Any]:
        settings: MiddlewareSettings[Request] = {**self.claimlock_settings, **mark}
        if isinstance(settings.get("scope"), params.Depends):
            settings["scope"] = partial(self._resolve_scope, settings["scope"])
        return asgi_guard(settings, all_writes=is_marked and "methods" not in mark)

    async def _resolve_scope(self, dependency: object, request: Request) -> Any:
        if self._defers_scope:
            # A route's handler is the only public way to solve a dependency.
            own = request.scope[_REQUEST]
            path = "".join(f"/{{{name}}}" for name in own.path_params)
            dependencies = [_scope_dependency(dependency)]
            route = APIRoute(path, _no_content, dependencies=dependencies, dependency_overrides_provider=own.app)
            await route.get_route_handler()(own)
        if _SCOPE not in request.scope:
            raise RuntimeError(
                "a dependency needs Claimed before the scope is known: make it a parameter of the endpoint"
            )
        return request.scope[_SCOPE]

    def get_route_handler(self) -> Callable[[FastAPIRequest], Coroutine[Any, Any, Response]]:
        handler = super().get_route_handler()

        async def handle(request: FastAPIRequest) -> Response:
            if self._defers_scope:
                request.scope[_REQUEST] = request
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
        if (mark := getattr(self._unmarked, MARK, None)) is not None:
            # The mark was added after the route was built, which is too late to change its dependencies.
            is_ungated = self.endpoint is self._unmarked and not SAFE_METHODS.issuperset(self.methods or ())
            if is_ungated or "methods" in mark or isinstance(mark.get("scope"), params.Depends):
                raise RuntimeError(f"@idempotent on {self.name} must be written below the route decorator")
            self._guard, self._unmarked = self._guard_of(mark, is_marked=True), None
        scope.setdefault("state", {}).setdefault("idempotency", None)
        guard, method = self._guard, scope["method"]
        if guard is None or method not in (self.methods or ()):
            return await super().handle(scope, receive, send)
        if not guard.options.protects(method, has_key=guard.options.header in Headers(scope["headers"])):
            return await super().handle(scope, receive, send)
        await Exchange(guard, scope, receive, send).serve(super().handle, deferred=True)


def _scope_dependency(scope: object) -> Any:
    """For ``scope=Depends(...)``, a dependency that saves the result for ``_resolve_scope``."""

    async def save(request: FastAPIRequest, value: Any = scope) -> None:
        request.scope[_SCOPE] = value

    return Depends(save) if isinstance(scope, params.Depends) else None


async def _no_content() -> None:
    pass


def idempotent_route(**settings: Unpack[MiddlewareSettings[Request]]) -> type[APIRoute]:
    """Returns a ``route_class`` that runs each request once. ``MiddlewareSettings`` lists the options.

    ``scope`` may also be ``Depends(dependency)``, where the dependency returns the user's id.
    """
    watch_routers()
    return type("IdempotentRoute", (_IdempotentRoute,), {SETTINGS: settings})


#: Annotates an endpoint parameter that receives the request's claim, or None if it has none.
Claimed = Annotated[AsyncHandle | None, Depends(claim_of)]
