"""Idempotency for Flask views. The key is claimed after ``before_request`` functions and the decorators above.

>>> @app.post("/orders")
... @login_required
... @idempotent(scope=lambda request: g.user.id, on_lease_over="take_over")
... def create_order(): ...
"""

import inspect
from collections.abc import Callable, Iterator
from functools import cache, wraps
from typing import Any, Unpack
from urllib.parse import urlencode
from weakref import WeakKeyDictionary

import flask
from flask import Request, after_this_request, current_app
from werkzeug.exceptions import ClientDisconnected

from .errors import NoEffect
from .http.client_adapter import BlockingAdapter, run
from .http.fingerprint import fingerprints_of
from .http.flask_commit import await_teardown, watch_applications
from .http.form import MULTIPART, parsed_form_digest
from .http.guard import EXECUTION, Answer, Execution, Guard
from .http.handle import Handle
from .http.handler_call import running
from .http.incoming import CONSUMED, CUT_OFF, Fingerprints, Unreadable, too_large
from .http.options import MiddlewareSettings, Options
from .http.response import binary_headers, text_headers, with_cors, without_cors
from .http.spool import Spool
from .http.streaming import SyncTail, as_async, closing, settle_stream
from .http.wsgi_request import incoming_of, spool_body
from .request import Response

__all__ = ["Handle", "current_claim", "idempotent"]

# The environ key of an execution that waits for Flask's response.
_UNSETTLED = "claimlock.unsettled"
_RESPONDED = "_claimlock_responded"
# The functions that were passed to the decorator, and their options.
_decorated: WeakKeyDictionary[Callable[..., Any], Options[Request]] = WeakKeyDictionary()


def idempotent(**settings: Unpack[MiddlewareSettings[Request]]) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Runs a view once per key. Write it below the route and authentication decorators.

    ``MiddlewareSettings`` lists the options.
    """
    options = Options.of(settings, all_writes="methods" not in settings)
    guard = Guard(options, BlockingAdapter(options.client), _restored)
    watch_applications()

    def decorate(view: Callable[..., Any]) -> Callable[..., Any]:
        if isinstance(view, type):
            raise TypeError(f"@idempotent cannot protect the class {view.__name__}: decorate its methods")
        if not callable(view):
            raise TypeError(f"@idempotent cannot protect a {type(view).__name__}: decorate its views")
        if inspect.isfunction(view):
            _decorated[view] = options

        @wraps(view)
        def protected(*args: Any, **kwargs: Any) -> Any:
            admitted = _admit(guard)
            if isinstance(admitted, Answer):
                # Outer decorators have processed a stored response already: discard their second pass.
                after_this_request(lambda other: _flask_response(admitted.response, other))
                response: Any = _flask_response(without_cors(admitted.response))
                response.__class__ = _unpackable(response.__class__)
                return response
            if execution := flask.request.environ.get(EXECUTION):
                execution.handlers.body.expect(_handler_method())
            try:
                with running(execution, view, admitted is not None):
                    return current_app.ensure_sync(view)(*args, **kwargs)
            except NoEffect as error:
                if claim := current_claim():
                    claim._execution.record_error(error)
                raise
            finally:
                # By then Flask has converted the return value, or run the error handler.
                after_this_request(_settle)

        return protected

    return decorate


def current_claim() -> Handle | None:
    """The claim of the current request, or None if the request is not protected."""
    execution = flask.request.environ.get(EXECUTION)
    return None if execution is None else Handle(execution)


@flask.request_started.connect
def _check_order(app: flask.Flask, **extra: Any) -> None:
    """A route decorator below ``@idempotent`` registers the unprotected function, and no route reaches the wrapper."""
    view = app.view_functions.get(flask.request.endpoint or "")
    if inspect.isfunction(view) and view in _decorated and _decorated[view].protects(flask.request.method):
        others = (other for other in app.view_functions.values() if other is not view)
        if not any(inspect.unwrap(other) is inspect.unwrap(view) for other in others):
            raise RuntimeError(f"@idempotent does not protect {view.__name__}: write it below the route decorator")


def _handler_method() -> object:
    """The method that handles the request, if its view is class-based."""
    view = current_app.view_functions.get(flask.request.endpoint or "")
    return getattr(getattr(view, "view_class", None), flask.request.method.lower(), None)


def _admit(guard: Guard[Request, Any]) -> Execution[Request, Any] | Answer | None:
    # Callbacks may outlive the request context, so they cannot be given the proxy.
    request: Request = flask.request._get_current_object()  # type: ignore[attr-defined]
    if not guard.options.protects(request.method):
        return None
    environ = request.environ
    incoming = incoming_of(request, environ)
    if EXECUTION not in environ and guard.has_key(incoming):
        incoming.content = _read_body(request, guard.options.max_body)
    admitted = run(guard.admit(incoming, environ.get(EXECUTION)))
    if isinstance(admitted, Execution):
        if hasattr(request, _RESPONDED):
            run(admitted.refuse_late())
        environ[EXECUTION] = environ[_UNSETTLED] = admitted
    return admitted


def _read_body(request: Request, limit: int | None) -> Fingerprints | Unreadable:
    content_type = request.content_type or ""
    cached: bytes = getattr(request, "_cached_data", None) or b""
    if limit is not None and max(request.content_length or 0, len(cached)) > limit:
        return too_large(limit)
    if cached:
        return CUT_OFF if len(cached) < (request.content_length or 0) else fingerprints_of(content_type, cached)
    if "form" in vars(request) and (request.form or request.files):
        fields = list(request.form.items(multi=True))
        if request.mimetype != MULTIPART:
            return fingerprints_of(content_type, urlencode(fields).encode())
        files = request.files.items(multi=True)
        digest = parsed_form_digest(fields, ((name, f.filename, f.content_type, f.stream) for name, f in files))
        return CONSUMED if digest is None else [{"fingerprint": digest}]
    return _read_stream(request, limit)


def _read_stream(request: Request, limit: int | None) -> Fingerprints | Unreadable:
    was_opened = "stream" in vars(request)
    body = Spool()

    @after_this_request
    def close_body(response: flask.Response) -> flask.Response:
        response.call_on_close(body.close)
        return response

    try:
        content = spool_body(request.environ, request.stream, body, limit)
    except ClientDisconnected:
        return CUT_OFF
    request.stream = body.file
    is_short = content is CUT_OFF or (body.size == 0 and "Transfer-Encoding" in request.headers)
    return CONSUMED if was_opened and is_short else content


def _settle(response: flask.Response) -> flask.Response:
    execution = flask.request.environ.pop(_UNSETTLED, None)
    if execution is None:
        return response
    await_teardown(execution)
    head = Response(response.status_code, binary_headers(response.headers))
    if response.is_sequence:
        own = Response(head.status, head.headers, response.get_data())
        verdict = run(execution.finish(own))
        return response if verdict is own else _flask_response(verdict, response)
    chunks = closing(as_async(response.iter_encoded()), getattr(response.response, "close", lambda: None))
    result = run(settle_stream(execution, lambda: head, chunks))
    if isinstance(result, Response):
        return _flask_response(result, response)
    response.response = [result] if isinstance(result, bytes) else SyncTail(result)
    response.direct_passthrough = False
    return response


@flask.request_finished.connect
def _settle_threaded(app: flask.Flask, response: flask.Response, **extra: Any) -> None:
    """A timeout decorator runs the view on a thread, where ``after_this_request`` is too late or has no effect."""
    setattr(flask.request, _RESPONDED, True)
    execution = flask.request.environ.get(_UNSETTLED)
    # A view may dispatch another request with the same environ.
    if execution is None or not hasattr(execution.subject.request, _RESPONDED):
        return
    # The view may have ended between the timeout and this signal.
    execution.handlers.has_succeeded = True
    if (verdict := _settle(response)) is not response:
        response.status, response.headers, response.response = verdict.status, verdict.headers, verdict.response


@flask.got_request_exception.connect
def _abandon(app: flask.Flask, exception: Exception, **extra: Any) -> None:
    """No error handler matched, so whatever Flask sends is not a result."""
    if (execution := flask.request.environ.pop(_UNSETTLED, None)) is not None:
        if verdict := run(execution.fail(exception)):
            after_this_request(lambda other: _flask_response(verdict, other))
    elif (execution := flask.request.environ.get(EXECUTION)) is not None and execution.awaits_commit:
        execution.commit_failed = True


def _flask_response(response: Response, instead_of: flask.Response | None = None) -> flask.Response:
    made = current_app.response_class(response.body, response.status)
    made.headers.clear()
    if instead_of is not None:
        response = with_cors(response, binary_headers(instead_of.headers))
        made.call_on_close(instead_of.close)
    made.headers.extend(text_headers(response.headers))
    return made


@cache
def _unpackable(base: Any) -> Any:
    """A response class for outer decorators, which may expect the view's ``body, status``."""

    def unpack(self: flask.Response) -> Iterator[object]:
        body = self.get_json(silent=True)
        yield self.get_data().decode(errors="replace") if body is None else body
        yield self.status_code

    return type(base.__name__, (base,), {"__iter__": unpack})


def _restored(value: Any) -> Response:
    """``restore`` may return anything that a view may."""
    if isinstance(value, Response):
        return value
    with current_app.make_response(value) as response:
        return Response(response.status_code, binary_headers(response.headers), b"".join(response.iter_encoded()))
