"""Keeps a FastAPI application from starting if a write route below a protected router is not protected.

Only the routes that a router declares get its ``route_class``. FastAPI has no hook for an inclusion, and none that a
route class could use at startup.
"""

from collections.abc import Callable, Iterator
from functools import cache, wraps
from typing import Any

from fastapi import APIRouter, FastAPI, routing

from ..asgi import IdempotencyMiddleware
from .asgi_request import Receive, Scope, Send
from .options import SAFE_METHODS, MiddlewareSettings

#: The attribute that holds the options of ``@idempotent``, or None for ``not_idempotent``.
MARK = "claimlock_mark"
#: The attribute that holds the options of an ``idempotent_route`` class.
SETTINGS = "claimlock_settings"
_INCLUDED = "_claimlock_included"

# In older versions, a router has copies of the routes that it includes.
_flatten: Callable[[list[Any]], Iterator[Any]] = getattr(routing, "iter_route_contexts", iter)


@cache
def watch_routers() -> None:
    """Wraps ``APIRouter.include_router`` and ``FastAPI.__call__`` once."""
    include, serve = APIRouter.include_router, FastAPI.__call__

    @wraps(include)
    def include_router(self: APIRouter, router: APIRouter, **options: Any) -> None:
        count = len(self.routes)
        include(self, router, **options)
        vars(self).setdefault(_INCLUDED, []).append((router, self.routes[count:]))

    async def call(self: FastAPI, scope: Scope, receive: Receive, send: Send) -> None:
        if self.middleware_stack is None and (routes := list(_unprotected(self, None))):
            message = (
                f"{', '.join(routes)}: not protected, because only the routes that a router declares get its "
                "route_class. Declare them on an APIRouter(route_class=idempotent_route(...)), or exempt them with "
                "@not_idempotent, or with not_idempotent(router) for a whole router or mounted application"
            )
            if scope["type"] == "lifespan":
                # A server takes a mere exception to mean that the application has no lifespan, and starts it.
                await receive()
                await send({"type": "lifespan.startup.failed", "message": message})
            raise RuntimeError(message)
        await serve(self, scope, receive, send)

    APIRouter.include_router = include_router  # type: ignore[method-assign]
    FastAPI.__call__ = call  # type: ignore[method-assign]


def _unprotected(app: Any, settings: MiddlewareSettings[Any] | None) -> Iterator[str]:
    """Describes the routes of an application or router. ``settings`` are those of the closest protected router."""
    router = getattr(app, "router", app)
    has_middleware = any(each.cls is IdempotencyMiddleware for each in getattr(app, "user_middleware", ()))
    settings = getattr(getattr(router, "route_class", None), SETTINGS, None if has_middleware else settings)
    if _is_exempt(app):
        settings = None
    included: set[int] = set()
    for child, entries in getattr(router, _INCLUDED, ()):
        included.update(map(id, entries))
        yield from _unprotected(child, settings)
    for entry in _flatten([each for each in getattr(router, "routes", ()) if id(each) not in included]):
        route = getattr(entry, "original_route", entry)
        if hasattr(route, "routes"):
            yield from _unprotected(route.app, settings)
        elif settings is not None and hasattr(route, "methods") and not hasattr(route, SETTINGS):
            # A route without methods takes all of them.
            methods = set(route.methods or ["POST"]) - SAFE_METHODS
            if "methods" in settings:
                methods &= {method.upper() for method in settings["methods"]}
            if methods and not _is_exempt(route.endpoint):
                yield f"{'/'.join(sorted(methods))} {route.path} ({route.name})"


def _is_exempt(target: object) -> bool:
    return getattr(target, MARK, True) is None
