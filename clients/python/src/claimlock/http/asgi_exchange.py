"""Handles one ASGI request and its response under a claim."""

import asyncio
import sys
from collections.abc import Callable
from typing import Any

from ..request import Response
from .asgi_request import ASGIApp, Message, Receive, Request, Scope, Send, incoming_of, is_routed
from .client_adapter import AsyncAdapter
from .fastapi_commit import watch_routes
from .fingerprint import Content
from .guard import EXECUTION, Answer, Execution, Guard
from .handle import AsyncHandle
from .incoming import CUT_OFF, Fingerprints, Unreadable, too_large
from .options import MiddlewareSettings, Options
from .response_buffer import ResponseBuffer, ResponseWithheld
from .spool import Spool
from .tasks import shielded
from .timeouts import HANDLERS, watch_handlers

#: The scope key of an exchange whose application calls ``admit`` itself.
EXCHANGE = "claimlock.exchange"
#: The scope key of the options with which the ASGI middleware handles the request.
MIDDLEWARE = "claimlock.middleware"
#: The scope key of the guard of an ASGI middleware that does not protect the request's method.
SKIPPED = "claimlock.skipped"

# Hidden from the application, because their output cannot be buffered.
_HIDDEN_EXTENSIONS = ("http.response.pathsend", "http.response.zerocopysend", "http.response.trailers")
# Messages that may precede the response, and are forwarded immediately.
_EARLY_MESSAGES = frozenset({"http.response.early_hint", "http.response.push", "http.response.debug"})


async def read_body(receive: Receive, body: Spool, content: Content, limit: int | None) -> Fingerprints | Unreadable:
    """Reads the request's body into ``body`` and ``content``."""
    while True:
        message = await receive()
        if message["type"] == "http.disconnect":
            return CUT_OFF
        chunk = message.get("body", b"")
        if limit is not None and body.size + len(chunk) > limit:
            return too_large(limit)
        if chunk:
            content.feed(chunk)
            await _io(body, body.write, chunk)
        if not message.get("more_body", False):
            return content.fingerprints()


async def _next_of(body: Spool) -> Message | None:
    if body.read_to_its_end:
        return None
    chunk = await _io(body, body.read)
    return {"type": "http.request", "body": chunk, "more_body": not body.read_to_its_end}


async def answer(send: Send, response: Response) -> None:
    """Sends a whole response."""
    await send(
        {
            "type": "http.response.start",
            "status": response.status,
            "headers": [(name.lower().encode("latin-1"), value) for name, value in response.headers],
        }
    )
    await send({"type": "http.response.body", "body": response.body})


class Exchange:
    """Runs the application in a task that survives disconnects, and buffers its response until it is stored."""

    _outcome: asyncio.Future[None]

    def __init__(self, guard: Guard[Request, Any], scope: Scope, receive: Receive, send: Send) -> None:
        self.answer_due = False
        """Set by a deferred application once the caller may receive the ``Answer`` that ``admit`` returned."""
        self._guard = guard
        self._scope = scope
        self._body = Spool()
        self._incoming = incoming_of(scope, self._body)
        self._is_decided = False
        self._admitted: Execution[Request, Any] | Answer | None = None
        self._out = ResponseBuffer(guard.options.max_response)
        self._receive_next = receive
        self._send_on = send
        self._start: Message | None = None
        self._forwarding = False
        self._client_gone = False
        self._is_ending = False
        self._finished = asyncio.Event()
        if routing := sys.modules.get("starlette.routing"):
            watch_handlers(routing.Route)
        if "fastapi.routing" in sys.modules:
            watch_routes()

    async def serve(self, app: ASGIApp, *, deferred: bool = False) -> None:
        """Serves the request. If ``deferred``, the application calls ``admit`` once it has authenticated the caller."""
        scope, incoming = self._scope, self._incoming
        if deferred:
            scope[EXCHANGE] = self
        owns_body = True
        try:
            has_key = self._guard.has_key(incoming)
            if has_key:
                content_types = incoming.header("content-type")
                content = Content(content_types[0].decode("latin-1") if content_types else "")
                # The outer layer has applied its own limit.
                limit = None if EXECUTION in scope else self._guard.options.max_body
                incoming.content = await read_body(self._receive_next, self._body, content, limit)
                self._body.rewind()
            if incoming.content is CUT_OFF:
                return
            if not deferred or isinstance(incoming.content, Unreadable):
                await self.admit()
            if isinstance(self._admitted, Answer):
                await answer(self._send_on, self._admitted.response)
            elif has_key and (deferred or self._admitted is not None):
                # The work outlives a cancelled request, and closes the body itself.
                owns_body = False
                await self._run(app, scope)
            else:
                await app(scope, self._receive if has_key else self._receive_next, self._send_on)
        finally:
            if owns_body:
                self._body.close()

    async def admit(self) -> Execution[Request, Any] | Answer | None:
        """Claims the key. Later calls return the same result."""
        if not self._is_decided:
            admitted = await self._guard.admit(self._incoming, self._scope.get(EXECUTION))
            if isinstance(admitted, Execution) and self._finished.is_set():
                await admitted.refuse_late()
            self._admitted, self._is_decided = admitted, True
            if isinstance(self._admitted, Execution):
                self._scope[EXECUTION] = self._admitted
                self._scope[HANDLERS] = self._admitted.handlers
                self._scope["state"]["idempotency"] = AsyncHandle(self._admitted)
        return self._admitted

    async def _run(self, app: ASGIApp, scope: Scope) -> None:
        """Runs the application to completion, including background tasks, and propagates its exceptions."""
        self._outcome = shielded(self._work(app, scope))
        try:
            await self._outcome
        except asyncio.CancelledError:
            # The ASGI server cancelled the request. The work continues, and its response is stored.
            self._client_gone = True
            raise

    async def _work(self, app: ASGIApp, scope: Scope) -> None:
        offered = scope.get("extensions")
        if offered:
            scope["extensions"] = {name: value for name, value in offered.items() if name not in _HIDDEN_EXTENSIONS}
        try:
            await app(scope, self._receive, self._send)
        except (Exception, asyncio.CancelledError) as error:
            if not self._is_ending and isinstance(self._admitted, Execution):
                verdict = await self._admitted.fail(error, _status_of(error))
                if verdict and not self._forwarding:
                    return await answer(self._forward, verdict)
            raise
        else:
            if not self._is_ending and isinstance(self._admitted, Execution):
                await self._admitted.fail(RuntimeError("the application did not send a complete response"))
        finally:
            self._finished.set()
            self._body.close()
            if offered:
                scope["extensions"] = offered
            if isinstance(self._admitted, Execution):
                await self._admitted.commit()

    async def _receive(self) -> Message:
        if not self._finished.is_set() and (message := await _next_of(self._body)) is not None:
            return message
        if not isinstance(self._admitted, Execution):
            return await self._receive_next()
        # Hide a disconnect from the application, so that it finishes the work.
        await self._finished.wait()
        return {"type": "http.disconnect"}

    async def _send(self, message: Message) -> None:
        kind = message["type"]
        if self.answer_due and isinstance(self._admitted, Answer):
            # A stored response has been through the route's handler already: discard its second pass.
            if kind == "http.response.start":
                await answer(self._forward, self._admitted.response)
        elif not isinstance(self._admitted, Execution):
            await self._forward(message)
        elif kind == "http.response.start":
            self._start = message
        elif kind == "http.response.body":
            await self._add(self._admitted, message.get("body", b""), more=message.get("more_body", False))
        elif kind in _EARLY_MESSAGES:
            await self._forward(message)
        else:
            raise RuntimeError(f"unsupported ASGI message {kind}: not listed in scope['extensions']")

    async def _add(self, execution: Execution[Request, Any], chunk: bytes, *, more: bool) -> None:
        if self._start is None or self._is_ending:
            raise RuntimeError("http.response.body before http.response.start, or after the final chunk")
        if free := self._out.add(chunk):
            if not self._forwarding:
                self._forwarding = True
                await self._forward(self._start)
            await self._forward({"type": "http.response.body", "body": free, "more_body": True})
        if not more:
            # Shielded, so that completion finishes even if the application cancels its send.
            self._is_ending = True
            await shielded(self._end(execution, self._start))

    async def _end(self, execution: Execution[Request, Any], start: Message) -> None:
        try:
            own = Response(
                start["status"],
                [(name.decode("latin-1"), value) for name, value in start.get("headers", ())],
                self._out.rest() if self._out.whole else b"",
            )
            execution.started = execution.started or is_routed(self._scope)
            # BaseHTTPMiddleware ends a stream normally although its route raised, so the caller sees a success.
            execution.awaits_commit |= execution.commit_failed and own.status < 400
            response = await execution.finish(own, whole=self._out.whole)
            # The response is sent before it is stored, so a later failure must not let a retry run.
            if execution.uncommitted and (refusal := await self._guard.upgrade(execution.subject, execution)):
                response = refusal.response
            if response is own:
                if not self._forwarding:
                    await self._forward(start)
                await self._forward({"type": "http.response.body", "body": self._out.rest(), "more_body": False})
            elif not self._forwarding:
                await answer(self._forward, response)
            elif not self._outcome.done():
                self._outcome.set_exception(ResponseWithheld("the response's claim could not be completed"))
        finally:
            self._finished.set()

    async def _forward(self, message: Message) -> None:
        if self._client_gone:
            return
        try:
            await self._send_on(message)
        except OSError:
            # In ASGI, OSError means that the client disconnected. Let the application continue.
            self._client_gone = True


async def _io(body: Spool, call: Callable[..., Any], *args: Any) -> Any:
    """Reads or writes the body, on a thread if it is on disk."""
    return await asyncio.to_thread(call, *args) if body.on_disk else call(*args)


def _status_of(error: BaseException) -> int | None:
    """The status of a Starlette ``HTTPException`` on its way to an outer exception handler."""
    exceptions = sys.modules.get("starlette.exceptions")
    return error.status_code if exceptions is not None and isinstance(error, exceptions.HTTPException) else None


def asgi_guard(settings: MiddlewareSettings[Request], *, all_writes: bool = False) -> Guard[Request, Any]:
    """Validates the settings. Raises ``BadOptions``."""
    options = Options.of(settings, all_writes=all_writes)
    return Guard(options, AsyncAdapter(options.client), _response_of)


def _response_of(response: Any) -> Response:
    """Also accepts Starlette-style responses."""
    if isinstance(response, Response):
        return response
    headers = [(name.decode("latin-1"), value) for name, value in response.raw_headers]
    return Response(response.status_code, headers, bytes(response.body))
