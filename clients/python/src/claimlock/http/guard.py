"""Framework-independent middleware logic: admits, replays or rejects requests, and stores responses.

It is written as coroutines over a ``ClientAdapter``. The synchronous adapter never suspends, so ``client_adapter.run``
can drive the same code without an event loop.
"""

import inspect
import json
import logging
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, NoReturn

from .. import outcome
from .._core.effects.step_log import CONFLICTS, RETRY_AFTER, OpenTransaction
from .._core.failure import DATA_LOSS_UNACKNOWLEDGED, OVERLOADED, UNKNOWN_OUTCOME
from .._core.idempotency import transaction
from .._core.idempotency.credentials import UnfilteredRequest
from .._core.util import durations, monitoring
from ..aio import AsyncClaim
from ..client import Claim
from ..errors import CallFailed, CallPending, ClaimlockError, ErrorKind, Loss, Mismatch
from ..request import Effect, OnLeaseOver, Request, Response
from . import redirect
from .breaker import breaker_of
from .client_adapter import ClientAdapter
from .encoding import negotiate
from .events import Event, Hook
from .fingerprint import custom_fingerprint
from .incoming import CONSUMED, Fingerprints, Incoming, Unreadable
from .key import MalformedKey, parse_key
from .options import Options, stored_by_default
from .problem import Problem, ProblemDetails, with_json_body
from .response import replayed, stored_headers
from .scope import InvalidScope, normalize_scope
from .timeouts import TOO_LATE, Handlers

_log = logging.getLogger("claimlock.http")

# The status of a record that holds a ``store_as`` value. In the API, status 0 means arbitrary bytes.
_REFERENCE = 0

#: The key under which inner layers find the ``Execution`` in the ASGI scope or WSGI environ.
EXECUTION = "claimlock.execution"


@dataclass(frozen=True)
class Subject[R]:
    """A request and the values that identify its claim."""

    request: R
    key: str
    scope: str
    operation: str
    accept_encoding: str | None
    url: str = ""


@dataclass(frozen=True)
class Answer:
    """A response to send without running the handler."""

    response: Response


class Guard[R, C: Claim | AsyncClaim]:
    """Applies one set of middleware options to requests."""

    def __init__(
        self,
        options: Options[R],
        port: ClientAdapter[C],
        response_of: Callable[[Any], Response] = lambda response: response,
    ) -> None:
        """``response_of`` converts a framework response returned by ``restore``."""
        self.options = options
        self._adapter = port
        self._response_of = response_of
        monitoring.tool_id()  # Fails at startup, and not under a claim.

    def has_key(self, incoming: Incoming[R]) -> bool:
        """Whether the request has a valid key, in which case ``admit`` needs its content."""
        try:
            return parse_key(incoming.header(self.options.header)) is not None
        except MalformedKey:
            return False

    async def problem(self, request: R, problem: Problem, detail: str, retry_after: float | None = None) -> Answer:
        """Builds a problem response."""
        base = self.options.problem_base
        response = problem.response(detail, base=base, retry_after=retry_after)
        if self.options.problem_body is not None:
            details = ProblemDetails(
                kind=problem.kind, type=base + problem.kind, title=problem.title, status=problem.status, detail=detail
            )
            try:
                response = with_json_body(response, await _maybe_await(self.options.problem_body(details, request)))
            except Exception:
                _log.exception("problem_body failed; sending the default body")
        return Answer(response)

    async def admit(self, incoming: Incoming[R], outer: Execution[Any, Any] | None) -> Execution[R, C] | Answer | None:
        """Returns a new claim, the response to send instead of running the handler, or None.

        None means that the handler runs with nothing for this layer to store: the key is optional and absent, the
        route fails open, or an ``outer`` layer holds the claim.
        """
        if outer is not None:
            return await self._join(incoming, outer)
        options, request, content = self.options, incoming.request, incoming.content
        try:
            key = parse_key(incoming.header(options.header))
        except MalformedKey as error:
            return await self.problem(request, Problem.KEY_MALFORMED, f"{options.header}: {error}.")
        if key is None:
            detail = (
                f"The {options.header} header is required. Send a unique value, such as a UUID, "
                "and reuse it when you retry the request."
            )
            return await self.problem(request, Problem.KEY_MISSING, detail) if options.required else None
        if isinstance(content, Unreadable) and content is not CONSUMED:
            return await self.problem(request, content.problem, content.detail)
        operation = incoming.operation
        if options.operation is not None:
            operation = await _text("operation", options.operation(request))
        if options.fingerprint is not None:
            content = [custom_fingerprint(await _maybe_await(options.fingerprint(request)))]
        accepted = incoming.header("Accept-Encoding")
        encodings = b",".join(accepted).decode("latin-1") if accepted else None
        subject = Subject(request, key, "", operation, encodings, incoming.url())
        if not content:
            return await self.misconfigured(subject, RuntimeError("the key was set too late: use outer middleware"))
        if isinstance(content, Unreadable):
            return await self.misconfigured(subject, RuntimeError(content.detail))
        if options.scope is not None:
            try:
                subject = replace(subject, scope=normalize_scope(await _maybe_await(options.scope(request))))
            except InvalidScope as error:
                return await self.misconfigured(subject, error)
        return await self._claim(subject, content)

    async def _claim(self, subject: Subject[R], fingerprints: Fingerprints) -> Execution[R, C] | Answer | None:
        options = self.options
        fail_open = options.fail_open
        first = None
        for content in fingerprints:
            asked = UnfilteredRequest(
                key=subject.key,
                scope=subject.scope,
                operation=subject.operation,
                lease=options.lease,
                retention=options.retention,
                response_retention=options.response_retention,
                wait=options.wait,
                on_lease_over=options.on_lease_over,
                **content,
            )
            first = first or asked
            try:
                attempt = await self._begin(asked, fail_open)
            except ClaimlockError as error:
                return await self._refused(subject, error, fail_open)
            if not isinstance(attempt, outcome.Mismatch):
                break
            # The key is known to be in use, so an outage must not let the handler run.
            fail_open = False
        if first and isinstance(attempt, outcome.Mismatch) and attempt.operation != subject.operation:
            try:
                attempt = await redirect.find(self._adapter, first) or attempt
            except ClaimlockError as error:
                return await self._refused(subject, error, fail_open=False)
        return await self._decide(subject, asked, attempt)

    async def _begin(self, asked: Request, fail_open: bool) -> outcome.Attempt[C]:
        core = self._adapter.core()
        if core is None:  # The application passed a stub or wrapper as its client.
            return await self._adapter.begin(asked)
        breaker = breaker_of(core)
        if fail_open and breaker.outage is not None:
            await self._adapter.wait(breaker.check(core.connection(), asked))
        return await breaker.observe(self._adapter.begin(asked))

    async def _join(self, incoming: Incoming[R], outer: Execution[Any, Any]) -> Answer | None:
        """Applies this layer's stricter settings to the claim of an outer layer."""
        options, subject = self.options, replace(outer.subject, request=incoming.request)
        # Also covers a scope function that raises.
        outer.rejected = True
        outer.fail_open = outer.fail_open and options.fail_open
        outer.refusals &= options.refusals
        outer.commits_in_handler = options.commits_in_handler
        values = incoming.header(options.header)
        if (values or options.required) and not (self.has_key(incoming) and parse_key(values) == subject.key):
            text = "nested idempotency layers have different keys: exclude this route from the outer layer"
            return await self.misconfigured(subject, ValueError(text))
        if options.scope is not None:
            try:
                scope = normalize_scope(await _maybe_await(options.scope(subject.request)))
            except InvalidScope as error:
                return await self.misconfigured(subject, error)
            if scope != subject.scope:
                text = "nested idempotency layers have different scopes: exclude this route from the outer layer"
                return await self.misconfigured(subject, ValueError(text))
        is_stricter = OnLeaseOver.MARK_UNCERTAIN == options.on_lease_over != outer.asked.on_lease_over
        answer = await self.upgrade(subject, outer) if is_stricter else None
        outer.rejected = answer is not None
        return answer

    async def upgrade(self, subject: Subject[R], outer: Execution[Any, Any]) -> Answer | None:
        """Repeats the claim with its token, so that MARK_UNCERTAIN applies even if this process is killed."""
        try:
            is_held = await self._adapter.wait(outer.send_upgrade())
        except ClaimlockError as error:
            return await self._refused(subject, error, outer.fail_open)
        if is_held:
            return None
        return await self.problem(subject.request, Problem.LOST, "Another attempt took over. Retry the request.", 1)

    async def _decide(
        self, subject: Subject[R], asked: Request, attempt: outcome.Attempt[C]
    ) -> Execution[R, C] | Answer:
        match attempt:
            case outcome.Claimed(claim):
                await self.call_hook(self.options.on_claimed, subject, "claimed")
                return Execution(self, self._adapter, subject, asked, claim)
            case outcome.Replay(response):
                return await self.replay(subject, response)
            case outcome.InFlight(retry_after):
                return await self.in_flight(subject, retry_after)
            case outcome.Mismatch():
                return await self.mismatch(subject)
            case outcome.Uncertain():
                await self.call_hook(self.options.on_conflict, subject, Problem.UNCERTAIN.kind)
                return await self.problem(
                    subject.request,
                    Problem.UNCERTAIN,
                    "The outcome of an earlier request with this key is unknown and must be resolved by an operator. "
                    "Do not retry with a new key.",
                )
            case outcome.Lost(loss):
                return await self.lost(subject, loss)

    async def in_flight(self, subject: Subject[R], retry_after: float) -> Answer:
        """Builds the response for a request that has no outcome yet."""
        await self.call_hook(self.options.on_conflict, subject, Problem.IN_FLIGHT.kind)
        detail = "A request with this key is in progress. Retry with the same key."
        return await self.problem(subject.request, Problem.IN_FLIGHT, detail, retry_after)

    async def mismatch(self, subject: Subject[R]) -> Answer:
        """Builds the response for a reused key."""
        await self.call_hook(self.options.on_mismatch, subject, Problem.MISMATCH.kind)
        detail = "This key was used for a different request. Use a new key for each new request."
        return await self.problem(subject.request, Problem.MISMATCH, detail)

    async def replay(self, subject: Subject[R], stored: Response | None) -> Answer:
        """Builds the response for a completed claim."""
        if stored is not None and stored.status == _REFERENCE:
            stored = await self._restore(subject, stored)
        if stored is None:
            return await self.problem(
                subject.request,
                Problem.RESPONSE_GONE,
                "The request with this key was processed, but its response is no longer available.",
            )
        await self.call_hook(self.options.on_replayed, subject, "replayed")
        return Answer(replayed(negotiate(stored, subject.accept_encoding), self.options.response_headers))

    async def _restore(self, subject: Subject[R], stored: Response) -> Response | None:
        if self.options.restore is None:
            error = LookupError("stored result has no HTTP status; set the restore option, or resolve with --status")
            await self.store_error(subject, Problem.RESPONSE_GONE, error)
            return None
        restored = await _maybe_await(self.options.restore(json.loads(stored.body), subject.request))
        if restored is None:
            return None
        response = self._response_of(restored)
        return replace(response, headers=stored_headers(response.headers, self.options.response_headers))

    async def lost(self, subject: Subject[R], loss: Loss) -> Answer:
        """Builds the response for a lost claim that has no stored result."""
        _log.warning("claim lost before its response was stored: %s %s", loss.reason.value, loss.detail)
        return await self.problem(
            subject.request,
            Problem.LOST,
            "Another attempt took over the request before its result was stored. Retry with the same key.",
            1,
        )

    async def _refused(self, subject: Subject[R], error: ClaimlockError, fail_open: bool) -> Answer | None:
        if error.kind is ErrorKind.RESPONSE_LOST:
            return await self.replay(subject, None)
        problem = _problem_of(error)
        if problem is Problem.MISCONFIGURED:
            refusal = await self.misconfigured(subject, error)
            return None if fail_open and error.kind not in _NEVER_FAIL_OPEN else refusal
        await self.store_error(subject, problem, error)
        # Fail open only for outages. A quota error, overload or an unknown outcome means that the server is up.
        if fail_open and problem is not Problem.QUOTA and error.reason not in (UNKNOWN_OUTCOME, OVERLOADED):
            return None
        match problem:
            case Problem.QUOTA if error.reason == DATA_LOSS_UNACKNOWLEDGED:
                detail = (
                    "New requests are refused until an operator acknowledges a data loss "
                    "(DATA_LOSS_UNACKNOWLEDGED). Retry later with the same key."
                )
            case Problem.QUOTA:
                detail = "Too many requests with idempotency keys. Retry later with the same key."
            case _:
                detail = "The idempotency check is temporarily unavailable. Retry with the same key."
        return await self.problem(subject.request, problem, detail, error.retry_after or 1)

    async def misconfigured(self, subject: Subject[R], error: Exception) -> Answer:
        await self.store_error(subject, Problem.MISCONFIGURED, error)
        return await self.problem(
            subject.request, Problem.MISCONFIGURED, "The server is misconfigured and cannot check idempotency keys."
        )

    async def store_error(self, subject: Subject[R], problem: Problem, error: Exception) -> None:
        """Logs an error and passes it to ``on_store_error``. The HTTP client does not see its details."""
        _log.warning("%s %s: %s", problem.kind, type(error).__name__, error)
        await self.call_hook(self.options.on_store_error, subject, problem.kind, error)

    async def call_hook(
        self, hook: Hook[R] | None, subject: Subject[R], what: str, error: Exception | None = None
    ) -> None:
        """Calls a hook, logging and ignoring its exceptions."""
        if hook is None:
            return
        event = Event(subject.request, subject.key, subject.scope, subject.operation, what, error)
        try:
            await _maybe_await(hook(event))
        except Exception:
            _log.exception("a hook failed")


class Execution[R, C: Claim | AsyncClaim]:
    """A request that is running under a claim. End it with either ``finish`` or ``fail``."""

    def __init__(
        self, guard: Guard[R, C], port: ClientAdapter[C], subject: Subject[R], asked: Request, claim: C
    ) -> None:
        self.claim = claim
        claim._claim.is_running = True
        self.started = False
        """Whether the adapter saw the handler start."""
        self.handlers = Handlers()
        self.awaits_commit = False
        """Makes ``finish`` keep its response in ``uncommitted`` until ``commit`` is called."""
        self.uncommitted: tuple[Response, Response | None] | None = None
        self.commit_failed = False
        self.commits_in_handler = guard.options.commits_in_handler
        self.transactions: list[Any] = []
        """The Django connections on which outer middleware has opened a transaction."""
        self.changed_nothing = False
        self.claim_used = False
        """Whether the handler saved a checkpoint, derived an ID or started a step."""
        self.rejected = False
        """Whether an inner layer stopped the request before the handler."""
        self.fail_open = guard.options.fail_open
        self.refusals = guard.options.refusals
        self.max_response = guard.options.max_response
        self._guard = guard
        self._adapter = port
        self.subject = subject
        self.asked = asked
        self._response_retention = guard.options.response_retention

    async def send_upgrade(self) -> bool:
        """The call behind ``Guard.upgrade``. It is one of the core's coroutines."""
        self.asked = replace(self.asked, on_lease_over=OnLeaseOver.MARK_UNCERTAIN)
        return await self.claim._claim.mark_uncertain()

    async def refuse_late(self) -> NoReturn:
        """Frees a key that was claimed after a timeout had responded, when no layer is left to store a response."""
        await self._adapter.wait(self.claim._claim.abandon(Effect.NONE, TOO_LATE, keep_checkpoint=True))
        raise RuntimeError(TOO_LATE)

    def record_error(self, error: BaseException | None) -> None:
        """Records that nothing changed, if ``error`` says so."""
        self.changed_nothing |= self.claim._claim.work.had_no_effect(error)

    async def fail(self, error: BaseException, status: int | None = None) -> Response | None:
        """The application raised. ``status`` is what the framework will map the error to, if that is known.

        Returns the response to send in place of the error, if an unresolved step requires one.
        """
        # A cancellation that no inner layer caught, as at shutdown, is not a timeout.
        self.handlers.was_cancelled &= isinstance(error, Exception)
        if unresolved := self.claim._claim.steps.error():
            verdict = await self._end_unresolved(unresolved, status or 500)
            return verdict if isinstance(error, Exception) else None
        self.record_error(error)
        self.changed_nothing |= self._is_refusal(Response(status or 500))
        await self._abandon(f"raised {type(error).__name__}")
        return None

    async def _end_unresolved(self, error: Exception, status: int) -> Response | None:
        """Abandons the claim. Returns the response that replaces one with this status, if any."""
        guard, errors = self._guard, self.claim._claim.steps.errors()
        self.changed_nothing = False
        await self._abandon("a step is unresolved")
        if isinstance(error, OpenTransaction):
            return (await guard.misconfigured(self.subject, error)).response
        for each in errors:
            if isinstance(each, CallPending) or not isinstance(each, CONFLICTS):
                await guard.store_error(self.subject, Problem.IN_FLIGHT, each)
        if isinstance(error, Mismatch):
            return (await guard.mismatch(self.subject)).response
        if isinstance(error, CONFLICTS) or status < 500:
            return (await guard.in_flight(self.subject, RETRY_AFTER)).response
        return None

    async def finish(self, response: Response, *, whole: bool = True) -> Response:
        """Completes or abandons the claim. Returns the handler's response, or a replacement to send.

        ``whole`` is False if the body exceeded the limit. The claim is then completed without it.
        """
        if self.handlers.preempted_by(response.status):
            self._end_timed_out()
            return response
        if unresolved := self.claim._claim.steps.error():
            return await self._end_unresolved(unresolved, response.status) or response
        refused = self._is_refusal(response)
        has_failed = self.commit_failed and not self.awaits_commit
        is_stored = self._stores(response.status) and not self._may_refuse(response)
        if refused or self.rejected or has_failed or not is_stored:
            self.changed_nothing = self.changed_nothing or refused
            await self._abandon(f"status {response.status}")
            if refused and not self.rejected and response.status in redirect.STATUSES:
                await redirect.store(self._adapter, self.asked, self.subject.url, response)
            return response
        has_writes = response.status < 400 or bool(self.claim._claim.steps.uncommitted())
        transactions = [each for each in self.transactions if each.in_atomic_block and has_writes]
        if not (transactions or self.awaits_commit):
            self.claim._claim.mark_done()
        whole = whole and len(response.body) <= self.max_response
        record = await self._record(response if whole else replace(response, body=b""), whole)
        if transactions:
            claim = Claim(self.claim._core, self.claim._ref)
            transaction.Uncommitted(claim, self.asked, record).store_after(transactions)
        elif self.awaits_commit:
            self.uncommitted = response, record
        else:
            return await self._store(response, record)
        return response

    async def commit(self) -> Response | None:
        """Settles the response that ``finish`` kept. Returns a replacement for it, if one must be sent."""
        kept, self.uncommitted, self.awaits_commit = self.uncommitted, None, False
        if self.commit_failed and not self.claim._claim.is_settled:
            if unresolved := self.claim._claim.steps.error():
                return await self._end_unresolved(unresolved, 500)
            await self._abandon("failed after producing its response")
        elif kept and not self.commit_failed and (verdict := await self._store(*kept)) is not kept[0]:
            return verdict
        return None

    async def _store(self, response: Response, record: Response | None) -> Response:
        self.claim._claim.steps.end_work()
        if unresolved := self.claim._claim.steps.error():
            return await self._end_unresolved(unresolved, response.status) or response
        try:
            loss = await self._complete(self.claim, record)
        except ClaimlockError as error:
            return await self._not_stored(self.claim, response, record, error)
        if loss is None:
            return response
        return await self._lost(loss, record, response)

    def _is_refusal(self, response: Response) -> bool:
        refuses = response.status in self.refusals and not (self.commit_failed or self.handlers.body.has_started)
        if refuses and response.status in redirect.STATUSES:
            refuses = not self.started and redirect.is_routing(self.subject.url, response)
        return not self.claim_used and (self.rejected or refuses)

    def _may_refuse(self, response: Response) -> bool:
        """Whether this is a 401 or 429 that is never a result, even though the handler may have had an effect."""
        return not self.claim_used and response.status in self.refusals and response.status >= 400

    def _stores(self, status: int) -> bool:
        try:
            return self._guard.options.stores(status)
        except Exception:
            _log.exception("stored_statuses failed; using the default")
            return stored_by_default(status)

    async def _complete(self, claim: C, record: Response | None) -> Loss | None:
        try:
            return await self._adapter.complete(claim, record, self._response_retention)
        except CallFailed as error:
            if error.kind is not ErrorKind.INVALID or record is None:
                raise
            # The response exceeds the server's limits. Complete without it.
            await self._guard.store_error(self.subject, Problem.RESPONSE_GONE, error)
            return await self._adapter.complete(claim, None, None)

    async def _record(self, response: Response, whole: bool) -> Response | None:
        options = self._guard.options
        try:
            if options.store_as is not None:
                reference = await _maybe_await(options.store_as(response, self.subject.request))
                return Response(_REFERENCE, [], json.dumps(reference).encode())
            if not whole:
                return None
            return Response(response.status, stored_headers(response.headers, options.response_headers), response.body)
        except Exception as error:
            # An application callback failed. The work ran, so its response is still sent.
            _log.exception("the response cannot be stored")
            await self._guard.store_error(self.subject, Problem.RESPONSE_GONE, error)
            return None

    async def _not_stored(
        self, claim: C, response: Response, record: Response | None, error: ClaimlockError
    ) -> Response:
        await self._guard.store_error(self.subject, Problem.NOT_STORED, error)
        claim._claim.complete_later(record, self._response_retention)
        if self.fail_open:
            return response
        detail = "The request was processed, but its result is not stored yet. Retry with the same key."
        answer = await self._guard.problem(self.subject.request, Problem.NOT_STORED, detail, error.retry_after or 1)
        return answer.response

    async def _lost(self, loss: Loss, record: Response | None, response: Response) -> Response:
        """Handles a lost claim by replaying the new holder's response, if there is one."""
        guard, subject = self._guard, self.subject
        await guard.call_hook(guard.options.on_lost, subject, Problem.LOST.kind)
        try:
            # The work is done, so this call must not be shed. Any wait exempts it, even one too short to be sent.
            attempt = await self._adapter.begin(replace(self.asked, token=self.claim.token, wait=0.001))
            match attempt:
                case outcome.Replay(stored) if stored is not None:
                    return (await guard.replay(subject, stored)).response
                case outcome.Claimed(claim):
                    # The server has no record of the key or of another attempt, so store this result.
                    return await self._complete_reclaimed(claim, record, response)
        except ClaimlockError as error:
            _log.warning("failed to look up a lost claim: %s", error)
        return (await guard.lost(subject, loss)).response

    async def _complete_reclaimed(self, claim: C, record: Response | None, response: Response) -> Response:
        try:
            loss = await self._complete(claim, record)
        except ClaimlockError as error:
            return await self._not_stored(claim, response, record, error)
        return response if loss is None else (await self._guard.lost(self.subject, loss)).response

    def _end_timed_out(self) -> None:
        _log.warning("a timeout inside the idempotency middleware leaves the key uncertain: move the timeout outside")
        wait = durations.seconds(self._guard.options.late_response_timeout)
        self.claim._claim.connection.in_background(self.handlers.end_uncertain(self.claim, self.send_upgrade, wait))

    async def _abandon(self, reason: str) -> None:
        if self.handlers.preempted_by(500):
            return self._end_timed_out()
        self.handlers.may_start = self.started
        effect = Effect.NONE if self.changed_nothing else Effect.UNKNOWN
        try:
            await self._adapter.abandon(self.claim, effect, reason)
        except ClaimlockError as error:
            # The lease will expire by itself.
            await self._guard.store_error(self.subject, Problem.UNAVAILABLE, error)


_PROBLEMS = {
    ErrorKind.QUOTA: Problem.QUOTA,
    ErrorKind.INVALID: Problem.MISCONFIGURED,
    ErrorKind.SEALING_KEY_GONE: Problem.MISCONFIGURED,
    ErrorKind.UNAUTHENTICATED: Problem.MISCONFIGURED,
    ErrorKind.FORBIDDEN: Problem.MISCONFIGURED,
    ErrorKind.UNIMPLEMENTED: Problem.MISCONFIGURED,
    ErrorKind.SETTINGS: Problem.MISCONFIGURED,
}
# These never fail open: the server rejected the claim, and the request may have run before.
_NEVER_FAIL_OPEN = {ErrorKind.INVALID, ErrorKind.SEALING_KEY_GONE}


def _problem_of(error: ClaimlockError) -> Problem:
    return _PROBLEMS.get(error.kind, Problem.UNAVAILABLE)


async def _text(option: str, value: Any) -> str:
    text = await _maybe_await(value)
    if not isinstance(text, str):
        raise TypeError(f"the option {option} returned {text!r}: it must return a string")
    return text


async def _maybe_await(value: Any) -> Any:
    while inspect.isawaitable(value):
        value = await value
    return value
