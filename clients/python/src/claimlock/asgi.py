"""Idempotency for FastAPI, Starlette and other ASGI applications on asyncio.

>>> app.add_middleware(IdempotencyMiddleware, scope=user_of, on_lease_over="take_over")

``request.state.idempotency`` holds the request's claim: an ``AsyncHandle``, or None if it has none.
"""

from collections.abc import Sequence
from typing import Unpack

from .http.asgi_exchange import MIDDLEWARE, SKIPPED, Exchange, asgi_guard
from .http.asgi_request import ASGIApp, Receive, Request, Scope, Send, is_routed, route_path
from .http.handle import AsyncHandle, Handle
from .http.incoming import Headers
from .http.options import SAFE_METHODS, MiddlewareSettings, Options
from .http.rules import PathRule, Rules

__all__ = ["AsyncHandle", "Handle", "IdempotencyMiddleware", "Request", "Rule"]


class Rule(PathRule[Request]):
    """Overrides options for the paths that match a pattern: ``Rule("/payments/*", wait=5)``."""


class IdempotencyMiddleware:
    """Pure ASGI middleware that runs each request once. ``MiddlewareSettings`` lists its options.

    The first matching entry of ``rules`` overrides them. Authentication must run outside this middleware; for
    FastAPI dependencies, use ``claimlock.fastapi.idempotent_route``.
    """

    def __init__(
        self, app: ASGIApp, *, rules: Sequence[Rule] = (), **settings: Unpack[MiddlewareSettings[Request]]
    ) -> None:
        self._app = app
        self._rules = Rules(rules, settings, asgi_guard)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serves a connection."""
        if scope["type"] != "http":
            return await self._app(scope, receive, send)
        scope.setdefault("state", {}).setdefault("idempotency", None)
        guard, method = self._rules.match(route_path(scope)), scope["method"]
        if guard is None:
            return await self._app(scope, receive, send)
        is_default_write = method not in SAFE_METHODS and guard.options.methods is Options.methods
        has_key = is_default_write and guard.options.header in Headers(scope["headers"])
        if not (guard.options.protects(method, has_key=has_key) or (is_default_write and is_routed(scope))):
            scope[SKIPPED] = guard
            return await self._app(scope, receive, send)
        scope[MIDDLEWARE] = guard.options
        await Exchange(guard, scope, receive, send).serve(self._app)
