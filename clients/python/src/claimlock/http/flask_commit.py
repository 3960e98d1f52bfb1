"""Stores a Flask response after the ``after_request`` and teardown functions, because they may commit."""

from collections.abc import Callable, Iterable
from contextvars import copy_context
from dataclasses import replace
from functools import cache, partial
from typing import Any

import flask

from ..wsgi import StartResponse, WSGIApp, _send
from .client_adapter import run
from .guard import Execution
from .response import binary_headers, with_cors

_CALL = "claimlock.flask_call"


@cache
def watch_applications() -> None:
    """Wraps ``Flask.__call__`` once. Flask has no hook after teardown that can still change the response."""
    original = flask.Flask.__call__

    def call(self: flask.Flask, environ: dict[str, Any], start_response: StartResponse) -> Iterable[bytes]:
        return _Call(start_response).serve(partial(original, self), environ)

    flask.Flask.__call__ = call  # type: ignore[method-assign]


def await_teardown(execution: Execution[Any, Any]) -> None:
    """Delays storing the current request's response, if the request came through ``Flask.__call__``."""
    if (call := flask.request.environ.get(_CALL)) is not None and call.is_open:
        execution.awaits_commit = True
        # The context lets the application's hooks use flask.g after teardown.
        call.execution, call.context = execution, copy_context()


class _Call:
    def __init__(self, start_response: StartResponse) -> None:
        self.execution: Execution[Any, Any] | None = None
        self.is_open = True
        self.context = copy_context()
        self._start_response = start_response
        self._start: tuple[Any, ...] = ()
        self._written: list[bytes] = []

    def _hold_start(self, status: str, headers: Any, exc_info: Any = None) -> Callable[[bytes], object]:
        if self.execution is None or self.execution.uncommitted is None:
            return self._start_response(status, headers, *filter(None, [exc_info]))  # type: ignore[no-any-return]
        self._start = status, headers
        # An after_request function may turn a failed commit into an error response.
        self.execution.commit_failed |= self.execution.uncommitted[0].status < 400 <= int(status[:3])
        return self._written.append

    def serve(self, app: WSGIApp, environ: dict[str, Any]) -> Iterable[bytes]:
        environ[_CALL] = self
        try:
            chunks = app(environ, self._hold_start)
        except BaseException:
            if self.execution is not None:
                self.execution.commit_failed = True
            raise
        finally:
            self.is_open = False
            environ.pop(_CALL, None)
            kept = self.execution.uncommitted if self.execution else None
            verdict = self.context.run(run, self.execution.commit()) if self.execution else None
        if kept and verdict:
            getattr(chunks, "close", lambda: None)()
            # Keep what after_request functions added, such as CORS headers.
            own = {name.lower() for name, _ in (*kept[0].headers, *verdict.headers)} | {"content-encoding", "etag"}
            current = binary_headers(self._start and self._start[1])
            added = [each for each in current if each[0].lower() not in own]
            return _send(with_cors(replace(verdict, headers=[*verdict.headers, *added]), current), self._start_response)
        if self._start:
            write = self._start_response(*self._start)
            for chunk in self._written:
                write(chunk)
        return chunks
