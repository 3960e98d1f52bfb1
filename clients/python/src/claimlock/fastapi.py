"""Idempotency for FastAPI routers. A key is claimed, or its response replayed, after all dependencies have passed.

>>> payments = APIRouter(route_class=idempotent_route(scope=Depends(user_id), on_lease_over="mark_uncertain"))
>>> @payments.post("/payments")
... async def pay(payment: Payment, claim: Claimed) -> Receipt: ...
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Annotated, Any, ClassVar, TypeVar

from fastapi import Depends, Response, params
from fastapi import Request as FastAPIRequest
from fastapi.exceptions import RequestValidationError
from fastapi.routing import APIRoute
from typing_extensions import Unpack

from .http.asgi_exchange import Exchange, Receive, Send, asgi_guard
from .http.asgi_request import Request, Scope
from .http.fastapi_endpoint import claim_of, gated, resolve_skipped
from .http.guard import Guard
from .http.handle import AsyncHandle
from .http.options import MiddlewareSettings

__all__ = ["Claimed", "idempotent", "idempotent_route", "not_idempotent"]

F = TypeVar("F", bound=Callable[..., Any])

_MARK = "claimlock_mark"
_SCOPE = "claimlock.scope"


def idempotent(**settings: Unpack[MiddlewareSettings[Request]]) -> Callable[[F], F]:
    """Marks an endpoint of a router that has ``idempotent_route``: these options in place of the router's. Write it
    below the route's decorator."""

    def mark(endpoint: F) -> F:
        setattr(endpoint, _MARK, settings)
        return endpoint

    return mark


def not_idempotent(endpoint: F) -> F:
    """Marks an endpoint that is left alone. Write it below the route's decorator."""
    setattr(endpoint, _MARK, None)
    return endpoint


class _IdempotentRoute(APIRoute):
    settings: ClassVar[MiddlewareSettings[Request]]

    def __init__(self, path: str, endpoint: Callable[..., Any], **options: Any) -> None:
        own: MiddlewareSettings[Request] = {}
        marked: MiddlewareSettings[Request] | None = getattr(endpoint, _MARK, own)
        self._guard: Guard[Request, Any] | None = None
        if marked is not None:
            settings: MiddlewareSettings[Request] = {**self.settings, **marked}
            scope_dependency = _scope_dependency(settings.get("scope"))
            if scope_dependency is not None:
                settings["scope"] = _resolved_scope
            self._guard = asgi_guard(settings)
            if any(method.upper() in self._guard.options.methods for method in options.get("methods") or ["GET"]):
                endpoint = gated(path, endpoint, scope_dependency)
        super().__init__(path, endpoint, **options)

    def get_route_handler(self) -> Callable[[FastAPIRequest], Coroutine[Any, Any, Response]]:
        handler = super().get_route_handler()

        async def handle(request: FastAPIRequest) -> Response:
            try:
                return await handler(request)
            except RequestValidationError as error:
                return resolve_skipped(request, error)

        return handle

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        scope.setdefault("state", {}).setdefault("idempotency", None)
        if self._guard is None or scope["method"] not in self._guard.options.methods.intersection(self.methods or ()):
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
    """The ``route_class`` of a router whose requests are each done once. ``MiddlewareSettings`` lists its options.

    ``scope`` may also be ``Depends(dependency)``, where the dependency returns the user's id.
    """
    return type("IdempotentRoute", (_IdempotentRoute,), {"settings": settings})


#: A parameter of an endpoint: the claim of its request, or None where it has none.
Claimed = Annotated[AsyncHandle | None, Depends(claim_of)]
