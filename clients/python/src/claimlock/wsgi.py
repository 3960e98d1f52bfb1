"""Idempotency for any WSGI application. Authentication must run outside this middleware.

>>> app = authenticate(IdempotencyMiddleware(app, scope=user_of, on_lease_over="take_over"))

The application finds its claim in ``environ["claimlock.idempotency"]``: a ``Handle``, or None if it has none. For Flask
and Django, use ``claimlock.flask`` and ``claimlock.django``, which run after the framework's authentication.
"""

import json
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from functools import cached_property
from http.client import responses
from typing import Any, Unpack

from .http.client_adapter import BlockingAdapter, run
from .http.guard import EXECUTION, Answer, Execution, Guard
from .http.handle import Handle
from .http.incoming import Headers
from .http.options import MiddlewareSettings, Options
from .http.response import binary_headers, text_headers
from .http.rules import PathRule, Rules
from .http.spool import Spool
from .http.streaming import SyncTail, as_async, settle_stream
from .http.wsgi_request import has_header, incoming_of, spool_body
from .request import Response

__all__ = ["Handle", "IdempotencyMiddleware", "Request", "Rule"]

type StartResponse = Callable[..., Any]
type WSGIApp = Callable[[dict[str, Any], StartResponse], Iterable[bytes]]

_HANDLE = "claimlock.idempotency"


class Request:
    """The request that ``scope`` and the other callbacks receive."""

    def __init__(self, environ: dict[str, Any], body: Spool) -> None:
        self.environ = environ
        self.method: str = environ["REQUEST_METHOD"]
        self.path = _path(environ)
        """Decoded, and relative to the application's mount point."""
        self._body = body

    @cached_property
    def headers(self) -> Headers:
        """Names are case-insensitive."""
        found = (
            (name.removeprefix("HTTP_").replace("_", "-").encode("latin-1"), value.encode("latin-1"))
            for name, value in self.environ.items()
            if name.startswith(("HTTP_", "CONTENT_"))
        )
        return Headers(list(found))

    def body(self) -> bytes:
        """The whole body."""
        return self._body.whole()

    def json(self) -> Any:
        """The body as JSON."""
        return json.loads(self.body())


class Rule(PathRule[Request]):
    """Overrides options for the paths that match a pattern: ``Rule("/payments/*", wait=5)``."""


class IdempotencyMiddleware:
    """Runs each request once. ``MiddlewareSettings`` lists the options; the first matching rule overrides them."""

    def __init__(
        self, app: WSGIApp, *, rules: Sequence[Rule] = (), **settings: Unpack[MiddlewareSettings[Request]]
    ) -> None:
        self._app = app
        self._rules = Rules(rules, settings, _guard)

    def __call__(self, environ: dict[str, Any], start_response: StartResponse) -> Iterable[bytes]:
        """Serves a request."""
        environ.setdefault(_HANDLE, None)
        guard, method = self._rules.match(_path(environ)), environ["REQUEST_METHOD"]
        if guard is None:
            return self._app(environ, start_response)
        if not guard.options.protects(method, has_key=has_header(environ, guard.options.header)):
            return self._app(environ, start_response)
        with ExitStack() as cleanup:
            body = Spool()
            cleanup.callback(body.close)
            incoming = incoming_of(Request(environ, body), environ)
            if guard.has_key(incoming):
                terminated = bool(environ.get("wsgi.input_terminated"))
                limit = guard.options.max_body
                incoming.content = spool_body(environ, environ["wsgi.input"], body, limit, terminated=terminated)
                environ.update({"wsgi.input": body.file, "CONTENT_LENGTH": str(body.size)})
            match run(guard.admit(incoming, environ.get(EXECUTION))):
                case Answer(response):
                    return _send(response, start_response)
                case None:
                    chunks = self._app(environ, start_response)
                case execution:
                    environ.update({EXECUTION: execution, _HANDLE: Handle(execution)})
                    chunks = _Exchange(execution, cleanup).run(self._app, environ, start_response)
            _close_with(cleanup, chunks)
            return _Body(chunks, cleanup.pop_all().close)


class _Exchange:
    """Runs the application and holds its response back until the claim is completed."""

    def __init__(self, execution: Execution[Request, Any], cleanup: ExitStack) -> None:
        self._execution = execution
        self._cleanup = cleanup
        self._start: tuple[str, list[tuple[str, str]]] | None = None
        self._written: deque[bytes] = deque()
        self._has_output = False

    def run(self, app: WSGIApp, environ: dict[str, Any], start_response: StartResponse) -> Iterable[bytes]:
        result = run(settle_stream(self._execution, self._head, as_async(self._chunks(app, environ))))
        if isinstance(result, Response):
            return _send(result, start_response)
        start_response(*self._start or ())
        return [result] if isinstance(result, bytes) else SyncTail(result)

    def _start_response(self, status: str, headers: list[tuple[str, str]], exc_info: Any = None) -> Any:
        if exc_info is not None and (self._has_output or self._written):
            raise exc_info[1]
        self._start = status, headers
        return self._written.append

    def _chunks(self, app: WSGIApp, environ: dict[str, Any]) -> Iterator[bytes]:
        chunks = app(environ, self._start_response)
        _close_with(self._cleanup, chunks)
        for chunk in chunks:
            self._written.append(chunk)
            self._has_output = self._has_output or any(self._written)
            while self._written:
                yield self._written.popleft()
        yield from self._written

    def _head(self) -> Response:
        if self._start is None:
            raise RuntimeError("the application did not call start_response")
        return Response(int(self._start[0][:3]), binary_headers(self._start[1]))


class _Body:
    def __init__(self, chunks: Iterable[bytes], close: Callable[[], None]) -> None:
        self._chunks = chunks
        self.close = close

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._chunks)


def _close_with(cleanup: ExitStack, chunks: Iterable[bytes]) -> None:
    if hasattr(chunks, "close"):
        cleanup.callback(chunks.close)


def _send(response: Response, start_response: StartResponse) -> list[bytes]:
    start_response(f"{response.status} {responses.get(response.status, 'Unknown')}", text_headers(response.headers))
    return [response.body]


def _path(environ: dict[str, Any]) -> str:
    return str(environ.get("PATH_INFO", "")).encode("latin-1").decode(errors="replace")


def _guard(settings: MiddlewareSettings[Request]) -> Guard[Request, Any]:
    options = Options.of(settings)
    return Guard(options, BlockingAdapter(options.client))
