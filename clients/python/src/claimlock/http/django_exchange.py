"""One Django request. The middleware reads its body and stores its response; the claim is made in between."""

import asyncio
from collections.abc import Callable
from functools import cached_property
from typing import Any

from asgiref.sync import async_to_sync, sync_to_async
from django.http import HttpRequest
from django.http.response import HttpResponseBase

from .._core.idempotency.transaction import open_transactions
from .client_adapter import run
from .django_request import read_body, rewind_body, target
from .django_response import AsgiInterface, ServerInterface, django_response, on_close, settle
from .django_views import VIEW, Mark, access_checks, claim_point, handler_of
from .fingerprint import operation_of
from .guard import EXECUTION, Answer, Execution, Guard
from .handle import Handle
from .incoming import CONSUMED, Incoming, Unreadable
from .response import binary_headers, with_cors
from .spool import Spool
from .wsgi_request import has_header, incoming_of


class Exchange:
    """The idempotency state of a request."""

    def __init__(
        self,
        request: HttpRequest,
        interface: ServerInterface,
        marks: tuple[Mark, ...] | None,
        is_route: bool,
        guard_of: Callable[[tuple[Mark, ...], bool], Guard[HttpRequest, Any] | None],
    ) -> None:
        """``marks`` is None if the request is exempt. ``is_route`` says that the last one is on one route."""
        self.raised: BaseException | None = None
        self.uncaught = False
        self._request = request
        self._interface = interface
        self._marks = marks
        self._guard_of = guard_of
        self._pending: list[Guard[HttpRequest, Any]] = []
        self._point: object = None
        self._has_responded = False
        self._body: Spool | None = None
        self._answer: Answer | None = None
        self.execution: Execution[HttpRequest, Any] | None = None
        if marks is not None:
            self._add(guard_of(marks, is_route))

    @cached_property
    def _incoming(self) -> Incoming[HttpRequest]:
        request = self._request
        return incoming_of(request, request.META, operation_of(request.method or "", target(request)))

    def _add(self, guard: Guard[HttpRequest, Any] | None) -> None:
        if guard is None:
            return
        has_key = has_header(self._request.META, guard.options.header)
        if not guard.options.protects(self._request.method or "", has_key=has_key):
            return
        self._pending.append(guard)
        if self._body is None and guard.has_key(self._incoming):
            self._body = Spool()
            self._incoming.content = read_body(self._request, self._body, guard.options.max_body)

    def enter(self, view: Any) -> bool:
        """Chooses the claim point in the view that Django is about to call. Returns whether it is here."""
        if self._pending:
            self._point = claim_point(view, self._request.method or "")
        return self.reach(VIEW)

    def add_mark(self, mark: Mark, is_route: bool) -> None:
        """Applies a nested mark, or one hidden by a decorator that does not use ``functools.wraps``."""
        if self._marks is not None and mark not in self._marks:
            self._marks += (mark,)
            self._add(self._guard_of(self._marks, is_route))

    def reach(self, point: object) -> bool:
        """Notes that the request has reached a point. Returns whether it must be admitted here."""
        if isinstance(point, Mark):
            self.add_mark(point, is_route=True)
        if point is self._point:
            self._point = None
        return self._point is None and bool(self._pending)

    def returned(self, response: Any) -> Any:
        """Notes the view's own response."""
        if self.execution is not None:
            self.execution.handlers.has_succeeded = getattr(response, "status_code", 500) < 400
        return response

    def admit_sync(self, view: Any) -> HttpResponseBase | None:
        """Claims the key. Returns the response to send if the view must not run."""
        return (
            async_to_sync(self._admit)(view) if isinstance(self._interface, AsgiInterface) else run(self._admit(view))
        )

    async def admit_async(self, view: Any) -> HttpResponseBase | None:
        """``admit_sync`` for a caller on an event loop."""
        return await (
            self._admit(view) if isinstance(self._interface, AsgiInterface) else sync_to_async(self.admit_sync)(view)
        )

    async def _admit(self, view: Any) -> HttpResponseBase | None:
        request = self._request
        for check in access_checks(view):
            refusal: HttpResponseBase | None = await self._interface.call(check, request)
            if refusal is not None:
                return refusal
        if self._body is not None:
            rewind_body(request, self._body)
        held = self.execution or getattr(request, "scope", request.META).get(EXECUTION)
        # A guard stays pending until it admits the request, in case a decorator calls the view again.
        while self._pending:
            admitted = await self._pending[0].admit(self._incoming, held)
            if isinstance(admitted, Answer):
                self._answer = admitted
                return django_response(admitted.response)
            if admitted is not None:
                if self._has_responded:
                    await admitted.refuse_late()
                held = self.execution = admitted
            del self._pending[0]
        self._answer = None
        if held is not None:
            held.started = True
            held.handlers.body.expect(handler_of(view, request.method or ""))
        request.idempotency = held and Handle(held)  # type: ignore[attr-defined]
        return None

    async def respond(self) -> HttpResponseBase:
        """Runs the inner middleware and the view, and settles the claim if one was made."""
        response = await self._respond()
        if self._body is not None:
            on_close(response, self._body.close)
        return response

    async def _respond(self) -> HttpResponseBase:
        if self._pending and isinstance(body := self._incoming.content, Unreadable) and body is not CONSUMED:
            # Inner layers must not parse what is left of the body.
            return django_response((await self._pending[0].problem(self._request, body.problem, body.detail)).response)
        transactions = [] if self._marks is None else await self._interface.call(open_transactions)
        try:
            response = await self._interface.respond(self._request)
        except (Exception, asyncio.CancelledError) as error:
            if self.execution is not None and (verdict := await self.execution.fail(error)):
                return django_response(verdict)
            raise
        finally:
            self._has_responded = True
        if self._answer is not None:
            # A stored response has been through the inner layers already: discard their second pass.
            response = django_response(with_cors(self._answer.response, binary_headers(response.items())), response)
        if self.execution is None:
            return response
        self.execution.transactions = transactions
        self.execution.handlers.has_succeeded &= self.raised is None
        self.execution.record_error(self.raised)
        if self.uncaught:
            verdict = await self.execution.fail(self.raised or RuntimeError("an inner layer raised"))
            return django_response(verdict, response) if verdict else response
        return await settle(self.execution, response, self._interface)
