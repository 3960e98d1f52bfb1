"""ASGI types, and the request that callbacks receive in an ASGI application."""

import json
from collections import UserDict
from collections.abc import Awaitable, Callable, MutableMapping
from functools import cached_property
from typing import Any
from urllib.parse import quote

from .fingerprint import operation_of
from .incoming import Headers, Incoming
from .spool import Spool

type Scope = MutableMapping[str, Any]
type Message = MutableMapping[str, Any]
type Receive = Callable[[], Awaitable[Message]]
type Send = Callable[[Message], Awaitable[None]]
type ASGIApp = Callable[[Scope, Receive, Send], Awaitable[None]]


class State(UserDict[str, Any]):
    """``request.state``, readable by key or, as in Starlette, by attribute."""

    def __getattr__(self, name: str) -> Any:
        try:
            return vars(self)["data"][name]
        except KeyError:
            raise AttributeError(f"request.state has no {name!r}: has authentication run?") from None


class Request:
    """The request that callbacks receive. For the full API, use ``starlette.requests.Request(request.scope)``."""

    def __init__(self, scope: Scope, body: Spool) -> None:
        self.scope = scope
        """The ASGI connection scope."""
        self._body = body

    @property
    def method(self) -> str:
        """In upper case."""
        return str(self.scope["method"])

    @property
    def path(self) -> str:
        """Decoded, and relative to the application's mount point."""
        return route_path(self.scope)

    @property
    def target(self) -> str:
        """``path?query`` as it was sent."""
        raw: bytes | None = self.scope.get("raw_path")
        path = quote(self.scope["path"]) if raw is None else raw.partition(b"?")[0].decode("latin-1")
        query: bytes = self.scope.get("query_string", b"")
        return f"{path}?{query.decode('latin-1')}" if query else path

    @cached_property
    def headers(self) -> Headers:
        """Names are case-insensitive."""
        return Headers(self.scope["headers"])

    @property
    def state(self) -> State:
        """The ``request.state`` set by outer middleware, or by the dependencies of an ``idempotent_route``."""
        state = State()
        state.data = self.scope.get("state", {})
        return state

    @property
    def user(self) -> Any:
        """The user set by an outer authentication middleware."""
        return self.scope["user"]

    def body(self) -> bytes:
        """The whole body."""
        return self._body.whole()

    def json(self) -> Any:
        """The body as JSON."""
        return json.loads(self.body())


def incoming_of(scope: Scope, body: Spool) -> Incoming[Request]:
    """Describes a request without reading its body."""

    def header(name: str) -> list[bytes]:
        wanted = name.lower().encode("latin-1")
        return [value for each, value in scope["headers"] if each.lower() == wanted]

    request = Request(scope, body)
    scheme, target = scope.get("scheme", "http"), request.target
    return Incoming(request, operation_of(request.method, target), header, scheme=scheme, target=target)


def is_routed(scope: Scope) -> bool:
    """Whether Starlette has passed the request to a route, as opposed to a mounted application."""
    if "endpoint" not in scope:
        return False
    # Not every router sets scope["route"].
    routes = (scope.get("route"), *getattr(scope.get("app"), "routes", ()))
    return any(getattr(route, "endpoint", None) is scope["endpoint"] for route in routes)


def route_path(scope: Scope) -> str:
    """The path relative to the application's mount point."""
    path: str = scope["path"]
    root: str = scope.get("root_path", "").rstrip("/")
    return path[len(root) :] if root and path.startswith(f"{root}/") else path
