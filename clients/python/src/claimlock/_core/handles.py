"""Held claims, and what they share with held locks. Methods run on the core's loop unless marked thread-safe."""

import asyncio
import contextlib
import hashlib
import logging
import os
import time
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

from ..errors import CallFailed, ErrorKind, LeaseLost, Loss, LossReason, UsageError, WrongProcess
from ..request import Duration, Effect, Request, Response
from ..v1 import coordination_pb2 as pb
from .effect import Work
from .effects.step_log import StepLog, Use
from .idempotency import completion_retry, credentials
from .lease import loss_span
from .lease.keep_alive import Lease, StreamRenewal
from .lease.lease import DEFAULT_LEASE, LeaseTerms, OnExpiry, Renewal, Renewed, Renewer, first_renewal
from .lease.loss import CLOSED, LossState, lease_lost
from .transport import failure, trace, wire

if TYPE_CHECKING:
    from opentelemetry.trace import SpanContext

    from .connection import Connection

log = logging.getLogger("claimlock")

# The server's default, in seconds.
_DEFAULT_RETENTION = 86_400.0
SETTLED = Loss(LossReason.RELEASED, "its holder has already completed, released or left it")
_DROPPED = Loss(LossReason.NOT_RENEWED, "its handle was dropped")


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
    _on_expiry: OnExpiry

    def __init__(self, connection: Connection, message: Any, until: float, delay: float | None) -> None:
        """``until`` is the lease's earliest expiry. ``delay`` is its lock delay if it is ``end_on_close``."""
        self._connection = connection
        self.loss = LossState()
        self.loss.valid_until(until)
        self.is_settled = False
        self.is_running = False
        """Whether work is known to be running under the grant, so that closing the client waits for it to stop."""
        self._is_delivered = False
        self._lease: Lease | None = None
        self._lease_duration = wire.from_wire(message.lease) if message.HasField("lease") else DEFAULT_LEASE
        self._renewer: asyncio.TimerHandle | asyncio.Task[None] = self._schedule(message, until, delay)
        connection.held.add(self)
        self._span = trace.sampled_span()
        if self._span is not None:
            self.loss.on_loss(self._record_loss)

    @property
    def connection(self) -> Connection:
        return self._connection

    def mark_delivered(self) -> None:
        """Records that the grant reached the caller, so its work may have started. Thread-safe."""
        self._is_delivered = True
        # Closing the client has just rolled it back.
        if self.is_settled:
            raise failure.was_closed()

    def _schedule(self, message: Any, until: float, delay: float | None) -> asyncio.TimerHandle:
        """Most grants end before their first renewal, so until then there is only a timer."""
        loop, first = self._connection.runtime.loop, first_renewal(self._lease_duration, end_on_close=delay is not None)
        return loop.call_at(min(first, until), self._start_renewing, message, until, first, delay)

    def _start_renewing(self, message: Any, until: float, first: float, delay: float | None) -> None:
        terms = LeaseTerms(self._lease_duration, until, self._on_expiry, first)
        self._lease = Lease(self._lease_ref(), message.lease if message.HasField("lease") else None, delay)
        stream = StreamRenewal(self._connection.keep_alive, self._lease, self._connection.timeout)

        async def renew(deadline: float) -> Renewal:
            with self._connection.runtime.loop.gil:
                return await stream.renew(deadline, self._renew_by_call)

        self._renewer = trace.detached(asyncio.create_task, Renewer(terms, self.loss, self._lease.events, renew).run())

    def _lease_ref(self) -> pb.LeaseRef:
        raise NotImplementedError

    async def _renew_by_call(self, deadline: float) -> Renewal:
        raise NotImplementedError

    def _take_span(self) -> SpanContext | None:
        """Returns the parent for the span of a loss, at most once.

        A release or abandon takes it first, because a renewal could report that call's own effect as a loss.
        """
        span, self._span = self._span, None
        if span is not None:
            self.loss.remove_callback(self._record_loss)
        return span

    def _record_loss(self, loss: Loss | None) -> None:
        loss_span.record(self._take_span(), loss, self.fencing_token)

    def _stop_renewing(self) -> None:
        self.is_settled = True
        self._detach()
        # After a pause of the process, the holder can see the expiry before the renewer does.
        self._record_loss(self.loss.loss)

    def _detach(self) -> None:
        if self in self._connection.held:
            self._connection.held.discard(self)
            self._renewer.cancel()
            if self._lease is None:
                return
            detached = self._connection.keep_alive.detach(self._lease)
            # Until the detach is acknowledged, closing the stream could still end an end_on_close lease.
            if detached is not None and self._lease.end_on_close is not None:
                self._connection.in_background(_wait_detached(detached, self._connection.timeout))

    def interrupt(self) -> None:
        """Signals running work to stop, and lets the lease expire unless the work ends first."""
        if not self.is_running and self._lease is not None and self._lease.end_on_close is not None:
            self._lease = None  # It stays on the stream, and ends with it.
        self._detach()
        self.loss.notify(self.loss.loss or CLOSED)

    def settle_if_unused(self) -> None:
        """Rolls back an undelivered grant without waiting. Work may be running under any other."""
        if not self.is_settled and not self._is_delivered:
            self._stop_renewing()
            # A concurrent mark_delivered has either set this by now, or will see that the grant is settled.
            if not self._is_delivered:
                self._roll_back()

    def _roll_back(self) -> None:
        raise NotImplementedError

    def dropped(self) -> None:
        """Called when the last reference is dropped. Thread-safe and fork-safe."""
        if not self.is_settled and self.is_owner_process():
            self._connection.runtime.post(self._on_dropped)

    def _on_dropped(self) -> None:
        self.settle_if_unused()
        if not self.is_settled:
            self._stop_renewing()
            if self.loss.loss is None:
                self._report_dropped()

    def _report_dropped(self) -> None:
        log.error("%s is left to expire, because its handle was dropped: use it in a `with` block", self.what)
        self.loss.notify(_DROPPED)

    def leave(self) -> None:
        """Stops renewing without releasing. Thread-safe."""
        self.check()
        self.is_settled = True
        self._connection.runtime.post(self._stop_renewing)

    def is_owner_process(self) -> bool:
        """Whether this process acquired the grant. Thread-safe."""
        return self._connection.pid == os.getpid()

    def check(self) -> None:
        """Thread-safe."""
        if not self.is_owner_process():
            raise WrongProcess(
                f"{self.what} is held by process {self._connection.pid}, not by its child {os.getpid()}: "
                "acquire it in the child, or use it only in the parent"
            )

    def raise_if_lost(self) -> None:
        """Thread-safe."""
        error = self.loss.error(self.what)
        if error is not None:
            raise error

    def lease_error(self) -> LeaseLost | None:
        """The error to raise if the lease may have expired, or the grant is lost or settled. Thread-safe."""
        return lease_lost(self.what, self.loss.loss or SETTLED) if self.is_settled else self.loss.error(self.what)

    def _lost(self, lost: pb.Lost, span: SpanContext | None) -> LeaseLost:
        loss = wire.loss(lost)
        loss_span.record(span, loss, self.fencing_token)
        return lease_lost(self.what, loss)


class ClaimCore(Held):
    """A held claim."""

    _on_expiry = OnExpiry.KEEP_RENEWING

    def __init__(
        self,
        connection: Connection,
        request: Request,
        message: pb.ClaimRequest,
        granted: pb.Claimed,
        sent: float,
        client_has_tenant: bool,
    ) -> None:
        self.what = f"the claim of {message.key!r}"
        self.key = message.key
        self.token = granted.claim_token
        self.fencing_token = granted.fencing_token
        self.attempt = granted.attempt
        self.taken_over = granted.taken_over
        self.already_held = granted.already_held
        self.checkpoint = granted.checkpoint
        self.work = Work()
        self.steps = StepLog()
        self.awaits_commit = False
        """Whether the end of a database transaction settles the claim, instead of the end of its block."""
        self._message = message
        self._request = request
        self._has_tenant = client_has_tenant or bool(request.tenant)
        self._receipt = granted.receipt
        self._identity = granted.identity
        self._request_digest = granted.request_digest
        # Set once the work is done. The claim is then never abandoned implicitly, because a retry would repeat the
        # work.
        self._result: pb.CompleteRequest | None = None
        self._first_sent: pb.CompleteRequest | None = None
        self._sent_another = False
        self._storing: asyncio.Task[None] | None = None
        # If the token already held the claim, start above any sequence number that it may have used.
        self._checkpoints = time.time_ns() // 1_000_000 if granted.already_held else 0
        # The fields that identify the claim in every request.
        self._names: dict[str, Any] = {
            "tenant": message.tenant,
            "scope": message.scope,
            "key": message.key,
            "claim_token": granted.claim_token,
        }
        until = sent + wire.from_wire(granted.lease_left)
        super().__init__(connection, message, until, 0.0 if request.end_on_close else None)

    def _lease_ref(self) -> pb.LeaseRef:
        claim = pb.ClaimRef(scope=self._message.scope, key=self.key, claim_token=self.token)
        return pb.LeaseRef(tenant=self._message.tenant, claim=claim)

    def _record_loss(self, loss: Loss | None) -> None:
        # A renewal can see the holder's own completion. The response to Complete tells the two apart.
        if self._first_sent is None or loss is None or loss.reason is not LossReason.COMPLETED:
            super()._record_loss(loss)

    def _renewal(self) -> pb.RenewClaimRequest:
        message = pb.RenewClaimRequest(**self._names)
        if self._message.HasField("lease"):
            message.lease.CopyFrom(self._message.lease)
        return message

    async def _renew_by_call(self, deadline: float) -> Renewal:
        return await self._renewed(self._renewal(), deadline)

    async def _renewed(self, message: pb.RenewClaimRequest, deadline: float | None) -> Renewal:
        response: pb.RenewClaimResponse = await self._connection.call("RenewClaim", message, deadline=deadline)
        outcome = response.WhichOneof("outcome")
        if outcome == "renewed":
            return Renewed(wire.from_wire(response.renewed.lease_left))
        if outcome == "lost":
            return wire.loss(response.lost)
        raise failure.unknown_outcome("RenewClaim")

    async def save_checkpoint(self, data: bytes) -> None:
        self.check()
        self.steps.may_have_acted = True
        message = self._renewal()
        message.checkpoint = data
        self._checkpoints += 1
        message.checkpoint_sequence = self._checkpoints
        renewal = await self._renewed(message, None)
        if isinstance(renewal, Loss):
            self._record_loss(renewal)
            raise lease_lost(self.what, renewal)

    def mark_done(self) -> None:
        """Records that the work is done, so that cleanup completes the claim. Thread-safe."""
        if self._result is None:
            self.steps.end_work()
            self._result = self._completion()
        self.is_running = False

    def complete(
        self, response: Response | None, retention: Duration | None, response_retention: Duration | None
    ) -> Coroutine[Any, Any, None]:
        """Thread-safe, but the returned coroutine must run on the core's loop."""
        self.check()
        self._set_result(response, retention, response_retention)
        return self._complete()

    def complete_later(self, response: Response | None, response_retention: Duration | None) -> None:
        """Completes the claim in the background, with retries. Thread-safe."""
        self._set_result(response, None, response_retention)
        self._connection.runtime.post(self._store_in_background)

    def _completion(self) -> pb.CompleteRequest:
        return pb.CompleteRequest(**self._names, receipt=self._receipt)

    def _set_result(
        self, response: Response | None, retention: Duration | None, response_retention: Duration | None
    ) -> None:
        self.mark_done()
        message = self._completion()
        if (stored := credentials.for_storage(self._request, response)) is not None:
            message.response.CopyFrom(wire.stored_response(stored))
        if retention is not None:
            message.retention.CopyFrom(wire.to_wire(retention))
        if response_retention is not None:
            message.response_retention.CopyFrom(wire.to_wire(response_retention))
        self._result = message

    async def _complete(self) -> None:
        try:
            await self._send_result()
        except asyncio.CancelledError:
            self._store_in_background()
            raise

    async def _abandon_if_unresolved(self) -> Exception | None:
        error = self.steps.error()
        if error is not None:
            with contextlib.suppress(CallFailed, LeaseLost):
                await self.abandon(Effect.UNKNOWN, "a step is unresolved")
        return error

    async def _send_result(self) -> None:
        """Every completion passes through here, so none can store a response over an unresolved step."""
        if error := await self._abandon_if_unresolved():
            raise error
        self._first_sent = self._first_sent or self._result
        self._sent_another |= self._result is not self._first_sent and self._result != self._first_sent
        response: pb.CompleteResponse = await self._connection.call("Complete", self._result)
        outcome = response.WhichOneof("outcome")
        if outcome is None:
            raise failure.unknown_outcome("Complete")
        span = self._take_span()
        self._stop_renewing()
        # After two different results, the holder's own completion may be the other one.
        if outcome == "lost" and (self._sent_another or not response.lost.completed_by_holder):
            raise self._lost(response.lost, span)

    async def store(self) -> None:
        """Completes the claim. If the server rejects the result as invalid, completes it without a result."""
        if error := await self._abandon_if_unresolved():
            return log.warning("the result of %s was not stored: %s", self.what, error)
        try:
            await self._send_result()
        except CallFailed as failed:
            if failed.kind is not ErrorKind.INVALID or self._result == self._completion():
                raise
            log.error("the result of %s was rejected; completing without it: %s", self.what, failed)
            self._result = self._completion()
            await self._send_result()

    def _store_in_background(self) -> None:
        if self._storing is None and not self.is_settled:
            self._storing = self._connection.in_background(completion_retry.store(self))

    def _stop_storing(self) -> None:
        if self._storing is not None and self._storing is not asyncio.current_task():
            self._storing.cancel()

    def _stop_renewing(self) -> None:
        super()._stop_renewing()
        self._stop_storing()

    def _abandonment(self, effect: Effect, reason: str, keep_checkpoint: bool) -> pb.AbandonRequest:
        effect = self.steps.effect(effect)
        return pb.AbandonRequest(
            **self._names, effect=wire.EFFECTS[Effect(effect)], reason=reason, keep_checkpoint=keep_checkpoint
        )

    async def abandon(self, effect: Effect, reason: str, keep_checkpoint: bool = False) -> None:
        self.check()
        self._stop_storing()
        message = self._abandonment(effect, reason, keep_checkpoint)
        span = self._take_span()
        try:
            response: pb.AbandonResponse = await self._connection.call("Abandon", message)
        except asyncio.CancelledError:
            self._connection.call_in_background("Abandon", message)
            raise
        finally:
            # Even if the call failed, this token must not keep the claim.
            self._stop_renewing()
        outcome = response.WhichOneof("outcome")
        if outcome == "lost":
            raise self._lost(response.lost, span)
        if outcome is None:
            raise failure.unknown_outcome("Abandon")

    def abandon_in_background(self, reason: str) -> None:
        """Abandons the claim with effect UNKNOWN, unless it is settled or its work is done."""
        if not self.is_settled and self._result is None:
            self._stop_renewing()
            self._connection.call_in_background("Abandon", self._abandonment(Effect.UNKNOWN, reason, False))

    def settle_if_unused(self) -> None:
        """Also stores the result of work that is done."""
        if self._result is None:
            super().settle_if_unused()
        elif not self.is_settled:
            self._stop_renewing()
            self._connection.complete_on_close(completion_retry.store_on_close(self))

    def _roll_back(self) -> None:
        if self._request.token is None:
            self._connection.call_in_background("Abandon", rollback_request(self._message))

    def dropped(self) -> None:
        if self._result is None:
            super().dropped()
        elif not self.is_settled and self.is_owner_process():
            # The garbage collector may be running in any request.
            self._connection.runtime.post(lambda: trace.detached(self._store_in_background))

    def cleanup(self, error: BaseException | None) -> Callable[[], Coroutine[Any, Any, None]] | None:
        """Returns the cleanup for the end of a ``with`` block, if any. Thread-safe and fork-safe."""
        had_no_effect = self.work.had_no_effect(error)
        if self.is_settled or self.awaits_commit or not self.is_owner_process():
            return None
        if had_no_effect:
            effect, reason = Effect.NONE, "the work failed without effect"
        elif error is not None:
            effect, reason = Effect.UNKNOWN, f"the work failed: {type(error).__name__}"
        else:
            effect, reason = Effect.UNKNOWN, "the work ended without a result"
        return lambda: self.end(effect, reason)

    async def end(self, effect: Effect, reason: str) -> None:
        """Stores the result if the work is done. Otherwise abandons the claim, unless it is already settled."""
        if self._result is not None:
            self._store_in_background()
        elif not self.is_settled:
            await self.abandon(effect, reason, self.work.never_started and bool(self.checkpoint))

    def downstream_key(self, name: str) -> str:
        """Thread-safe."""
        if not self._has_tenant:
            raise UsageError(
                'downstream_key depends on the tenant setting, which is unset. Add tenant="" to the client, or set '
                'CLAIMLOCK_TENANT="", to keep the keys that it has derived so far'
            )
        self.steps.may_have_acted = True
        parts = "claimlock-downstream-1", self._names["tenant"], self._names["scope"], self._names["key"], name
        return _digest(*(part.encode() for part in parts))

    def reference(self, name: str) -> str:
        """Thread-safe."""
        self.steps.may_have_acted = True
        return self._reference(name)

    def _reference(self, name: str) -> str:
        if not (self._identity and self._request_digest):
            raise UsageError("the server sent no identity for this claim")
        return step_reference(self._identity, name)

    def step_fields(self, name: str) -> dict[str, object]:
        """Describes a step to the SQL functions. Thread-safe."""
        message = self._message
        retention = wire.from_wire(message.retention) if message.HasField("retention") else _DEFAULT_RETENTION
        return {
            "claim": self._identity.hex(),
            "request": self._request_digest.hex(),
            "id": self._reference(name),
            "attempt": self.steps.attempt_id(),
            "scope": message.scope,
            "key": self.key,
            "name": name,
            "lease_ms": wire.milliseconds(self._lease_duration),
            "retention_ms": wire.milliseconds(retention),
        }

    def lease_error(self) -> LeaseLost | None:
        # A result that is being stored must not be followed by another effect.
        is_done = self._result is not None or self.loss.is_completed
        return lease_lost(self.what, SETTLED) if is_done else super().lease_error()


def step_reference(identity: bytes, name: str) -> str:
    return _digest(b"claimlock-reference-1", identity, name.encode())[:32]


def _digest(*parts: bytes) -> str:
    return hashlib.sha256(b"".join([len(part).to_bytes(8, "big") + part for part in parts])).hexdigest()


def rollback_request(claim: pb.ClaimRequest) -> pb.AbandonRequest:
    """Builds the request that rolls back an undelivered claim, whose work never started."""
    return pb.AbandonRequest(
        tenant=claim.tenant,
        scope=claim.scope,
        key=claim.key,
        claim_token=claim.claim_token,
        effect=pb.ABANDON_EFFECT_NONE,
        keep_checkpoint=True,
        reason="caller cancelled before the grant was delivered",
    )


async def _wait_detached(detached: asyncio.Future[Any], timeout: float) -> None:
    # On timeout, the lease expires by itself.
    await asyncio.wait([detached], timeout=timeout)
