"""Held claims, and what they share with held locks. Thread-safe."""

import contextlib
import logging
import os
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, NoReturn

from .. import _native
from ..errors import CallFailed, LeaseLost, Loss, LossReason, UsageError, WrongProcess
from ..request import Duration, Effect, Request, Response
from ..settings import Settings
from . import effect, failure, replies, telemetry, trace
from .background import Cancel, Task
from .effects.step_log import StepLog, Use
from .idempotency import credentials
from .lease.loss import LossState
from .replies import CLOSED, COMPLETED_BY_HOLDER, lease_lost
from .util.durations import milliseconds
from .waiting import Work, perform

if TYPE_CHECKING:
    from opentelemetry.trace import SpanContext

    from .connection import Connection

log = logging.getLogger("claimlock")

# In seconds. The first two are the server's defaults.
DEFAULT_LEASE = 30.0
_DEFAULT_RETENTION = 86_400.0
GIVE_UP_AFTER = 600.0
"""How long a result is retried in the background."""
SETTLED = Loss(LossReason.RELEASED, "its holder has already completed, released or left it")


class HandleRef[H: Held]:
    """The application's reference to a claim or lock. Garbage-collecting it calls ``dropped``."""

    def __init__(self, held: H) -> None:
        self.held = held
        self.failed_steps: list[Use] = []
        """Keeps alive what the claim's ``StepLog`` refers to weakly."""

    def mark_delivered(self) -> HandleRef[H]:
        self.held.mark_delivered()
        return self

    def __del__(self) -> None:
        # Dependencies may already be gone at interpreter shutdown.
        with contextlib.suppress(Exception):
            self.held.dropped()


class Held:
    """Base class of held claims and locks."""

    what: str
    """Identifies the claim or lock in messages."""
    fencing_token: int
    is_settled = False
    is_running = False
    """Whether work is known to be running under the grant, so that closing the client waits for it to stop."""
    _traced: tuple[SpanContext, Cancel] | None = None

    def __init__(self, connection: Connection, grant: _native.Grant) -> None:
        self.connection, self._grant = connection, grant
        self.loss = LossState(grant)

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"cannot pickle or deep-copy {self.what}: acquire it in the other process, or hand a lock over")

    def mark_delivered(self) -> None:
        """Records that the grant reached the caller, so its work may have started. Until then it can be rolled back."""
        self.check()
        if not self._grant.deliver():
            raise failure.interrupted()
        if not (self.is_settled or self in self.connection.held):
            self.connection.held.add(self)
            if span := trace.sampled_span():
                self._traced = span, lambda: None
                cancel = self.loss.on_loss(self._record_loss)
                self._traced = self._traced and (span, cancel)

    def _take_span(self) -> SpanContext | None:
        """Returns the parent for the span of a loss, at most once.

        A release or abandon takes it first, because a renewal could report that call's own effect as a loss.
        """
        traced, self._traced = self._traced, None
        if traced is None:
            return None
        traced[1]()
        return traced[0]

    def _record_loss(self, loss: Loss | None) -> None:
        self._record_in(self._take_span(), loss)

    def _record_in(self, span: SpanContext | None, loss: Loss | None) -> None:
        """Does nothing if the holder itself ended the lease."""
        if span is not None and loss not in (None, CLOSED, COMPLETED_BY_HOLDER):
            emit = partial(telemetry.emit_loss, span, loss, self.fencing_token or None, time.time_ns())
            self.connection.runtime.telemetry.call_soon(emit)

    def _stop_renewing(self) -> None:
        self.is_settled = True
        if self.is_owner_process():
            self.connection.held.discard(self)
            self._grant.leave()
            # After a pause of the process, the holder can see the expiry before the worker does.
            if self._traced is not None:
                self._record_loss(self.loss.loss)
                self._take_span()

    def interrupt(self) -> None:
        """Signals running work to stop, and lets the lease expire unless the work ends first."""
        self.connection.held.discard(self)
        self._grant.lose(None)
        if self.is_running:
            # Otherwise an end_on_close lease would end with the connection.
            self._grant.leave()

    def settle_if_unused(self) -> None:
        """Called when the client closes and no work is running."""

    def dropped(self) -> None:
        """Called when the last reference is dropped, perhaps by the garbage collector in any thread."""
        if not self.is_settled and self.is_owner_process() and not self._grant.roll_back_if_undelivered():
            self.connection.runtime.worker.call_soon(self._on_dropped)

    def _on_dropped(self) -> None:
        if not self.is_settled:
            self._stop_renewing()
            if self.loss.loss is None:
                self._report_dropped()

    def _report_dropped(self) -> None:
        log.error("%s is left to expire, because its handle was dropped: use it in a `with` block", self.what)
        self._grant.lose("its handle was dropped")

    def leave(self) -> None:
        """Stops renewing without releasing."""
        self.check()
        self._stop_renewing()

    def is_owner_process(self) -> bool:
        """Whether this process acquired the grant."""
        return self.connection.pid == os.getpid()

    def check(self) -> None:
        if not self.is_owner_process():
            raise WrongProcess(
                f"{self.what} is held by process {self.connection.pid}, not by its child {os.getpid()}: "
                "acquire it in the child, or use it only in the parent"
            )

    def raise_if_lost(self) -> None:
        if error := self.loss.error(self.what):
            raise error

    def lease_error(self) -> LeaseLost | None:
        """The error to raise if the lease may have expired, or the grant is lost or settled."""
        return lease_lost(self.what, self.loss.loss or SETTLED) if self.is_settled else self.loss.error(self.what)

    async def _end_with(self, call: Callable[[], _native.Op]) -> object:
        """Releases or abandons. The call continues if its caller is cancelled."""
        op, span = call(), self._take_span()
        try:
            reply = await perform(op)
        finally:
            # Even if the call failed, this token must not keep the lease.
            self._stop_renewing()
        if type(reply) is tuple:
            raise self._lost(reply, span)
        return reply

    def _lost(self, reply: replies.Reply, span: SpanContext | None) -> LeaseLost:
        self._record_in(span, loss := replies.loss(reply))
        return lease_lost(self.what, loss)


class ClaimCore(Held):
    """A held claim."""

    awaits_commit = False
    """Whether the end of a database transaction settles the claim, instead of the end of its block."""
    # Set once the work is done. The claim is then never abandoned implicitly, because a retry would repeat the work.
    _result: _native.Completion | None = None
    _first_sent: _native.Completion | None = None
    _sent_another = False
    _storing: Task | None = None

    def __init__(self, connection: Connection, grant: _native.Grant, request: Request, settings: Settings) -> None:
        super().__init__(connection, grant)
        (
            (tenant, self._scope, self.key),
            (self.token, self.fencing_token, self.attempt),
            (self.taken_over, self.already_held, self.checkpoint),
            (self._identity, self._request_digest),
            (self._lease, self._retention),
        ) = grant.claim()
        self.what = f"the claim of {self.key!r}"
        self.work = effect.Work()
        self.steps = StepLog()
        self._request = request
        self._tenant = tenant or (settings.tenant if settings.has_tenant else None)

    def _record_loss(self, loss: Loss | None) -> None:
        # A renewal can see the holder's own completion. The response to Complete tells the two apart.
        if self._first_sent is None or loss is None or loss.reason is not LossReason.COMPLETED:
            super()._record_loss(loss)

    async def save_checkpoint(self, data: bytes) -> None:
        self.check()
        self.steps.may_have_acted = True
        if reply := await perform(self._grant.save_checkpoint(data)):
            self._record_loss(loss := replies.loss(reply))
            raise lease_lost(self.what, loss)

    async def mark_uncertain(self) -> bool:
        """Repeats the claim with its token and the policy MARK_UNCERTAIN. Returns whether it is still held."""
        self.check()
        return bool(await perform(self._grant.mark_uncertain()))

    def mark_done(self) -> None:
        """Records that the work is done, so that cleanup completes the claim."""
        if self._result is None:
            self.steps.end_work()
            self._result = self._grant.completion(None, None, None)
        self.is_running = False

    def _set_result(
        self, response: Response | None, retention: Duration | None, response_retention: Duration | None
    ) -> None:
        self.mark_done()
        stored = credentials.for_storage(self._request, response)
        self._result = self._grant.completion(stored, retention, response_retention)

    def _result_to_send(self) -> _native.Completion:
        assert self._result is not None, "the work is not done"
        self._first_sent = self._first_sent or self._result
        self._sent_another |= self._result is not self._first_sent and self._result != self._first_sent
        return self._result

    async def complete(
        self, response: Response | None, retention: Duration | None, response_retention: Duration | None
    ) -> None:
        self.check()
        self._set_result(response, retention, response_retention)
        if error := self.steps.error():
            await self._abandon_unresolved()
            raise error
        try:
            reply = await perform(self._grant.complete(self._result_to_send()))
        except GeneratorExit:
            self._store_in_background()
            raise
        span = self._take_span()
        self._stop_renewing()
        # After two different results, the holder's own completion may be the other one.
        if reply and (self._sent_another or replies.loss(reply) is not COMPLETED_BY_HOLDER):
            raise self._lost(reply, span)

    def complete_later(self, response: Response | None, response_retention: Duration | None) -> None:
        """Completes the claim in the background, with retries."""
        self._set_result(response, None, response_retention)
        self._store_in_background()

    async def _abandon_unresolved(self) -> None:
        with contextlib.suppress(CallFailed, LeaseLost):
            await self.abandon(Effect.UNKNOWN, "a step is unresolved")

    async def _store(self) -> None:
        """Retries Complete until it succeeds, the claim is lost or ten minutes have passed. Renewals continue."""
        if error := self.steps.error():
            log.warning("the result of %s was not stored: %s", self.what, error)
            return await self._abandon_unresolved()
        try:
            if reply := await perform(self._grant.complete_with_retries(self._result_to_send(), GIVE_UP_AFTER)):
                log.warning("the result of %s could not be stored: %s", self.what, self._lost(reply, self._take_span()))
        except CallFailed as failed:
            log.error("the result of %s could not be stored, so on_lease_over applies: %s", self.what, failed)
        self._stop_renewing()

    def _store_in_background(self) -> None:
        if self._storing is None and not self.is_settled and self.is_owner_process():
            self._storing = self.connection.in_background(self._store())

    def _stop_storing(self) -> None:
        storing, self._storing = self._storing, None
        if storing is not None:
            storing.cancel()

    def _stop_renewing(self) -> None:
        super()._stop_renewing()
        self._stop_storing()

    async def abandon(self, declared: Effect, reason: str, keep_checkpoint: bool = False) -> None:
        self.check()
        self._stop_storing()
        had_no_effect = Effect(self.steps.effect(declared)) is Effect.NONE
        await self._end_with(partial(self._grant.abandon, had_no_effect, reason, bool(keep_checkpoint)))

    def abandon_in_background(self, reason: str) -> None:
        """Abandons the claim with effect UNKNOWN, unless it is settled or its work is done."""

        async def abandon() -> None:
            with contextlib.suppress(CallFailed, LeaseLost):
                await self.abandon(Effect.UNKNOWN, reason)

        if not self.is_settled and self._result is None:
            self.connection.in_background(abandon())

    def settle_if_unused(self) -> None:
        """Stores the result of work that is done, without waiting for the next retry."""
        if self._result is not None and not self.is_settled:
            self._stop_renewing()
            self.connection.complete_on_close(self._store(), self.what)

    def dropped(self) -> None:
        if self._result is None:
            super().dropped()
        elif not self.is_settled and self.is_owner_process():
            self.connection.runtime.worker.call_soon(self._store_in_background)

    def cleanup(self, error: BaseException | None) -> Work[None] | None:
        """Returns the cleanup for the end of a ``with`` block, if any. Fork-safe."""
        had_no_effect = self.work.had_no_effect(error)
        if self.is_settled or self.awaits_commit or not self.is_owner_process():
            return None
        if had_no_effect:
            return self.end(Effect.NONE, "the work failed without effect")
        if error is not None:
            return self.end(Effect.UNKNOWN, f"the work failed: {type(error).__name__}")
        return self.end(Effect.UNKNOWN, "the work ended without a result")

    async def end(self, declared: Effect, reason: str) -> None:
        """Stores the result if the work is done. Otherwise abandons the claim, unless it is already settled."""
        if self._result is not None:
            self._store_in_background()
        elif not self.is_settled:
            await self.abandon(declared, reason, self.work.never_started and bool(self.checkpoint))

    def downstream_key(self, name: str) -> str:
        if self._tenant is None:
            raise UsageError(
                'downstream_key depends on the tenant setting, which is unset. Add tenant="" to the client, or set '
                'CLAIMLOCK_TENANT="", to keep the keys that it has derived so far'
            )
        self.steps.may_have_acted = True
        return _native.downstream_key(self._tenant, self._scope, self.key, name)

    def reference(self, name: str) -> str:
        self.steps.may_have_acted = True
        return self._reference(name)

    def _reference(self, name: str) -> str:
        if not (self._identity and self._request_digest):
            raise UsageError("the server sent no identity for this claim")
        return _native.step_reference(self._identity, name)

    def step_fields(self, name: str) -> dict[str, object]:
        """Describes a step to the SQL functions."""
        return {
            "claim": self._identity.hex(),
            "request": self._request_digest.hex(),
            "id": self._reference(name),
            "attempt": self.steps.attempt_id(),
            "scope": self._scope,
            "key": self.key,
            "name": name,
            "lease_ms": milliseconds(DEFAULT_LEASE if self._lease is None else self._lease),
            "retention_ms": milliseconds(_DEFAULT_RETENTION if self._retention is None else self._retention),
        }

    def lease_error(self) -> LeaseLost | None:
        # A result that is being stored must not be followed by another effect.
        is_done = self._result is not None or self._grant.is_completed()
        return lease_lost(self.what, SETTLED) if is_done else super().lease_error()
