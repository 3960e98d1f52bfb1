"""A claim or lock that is held. What they are asked is done on the core's loop, but for what is said otherwise."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import os
import time
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from ..errors import CallFailed, ErrorKind, LeaseLost, Loss, NoEffect, WrongProcess
from ..request import Duration, Effect, Response
from ..v1 import coordination_pb2 as pb
from . import completion_retry, failure, wire
from .keep_alive import Lease, OnStream
from .lease import DEFAULT_LEASE, AfterItsTime, Keeping, Renewal, Renewed, Terms
from .loss import LossState, lease_lost

if TYPE_CHECKING:
    from .connection import Connection

H = TypeVar("H", bound="Held")
log = logging.getLogger("claimlock")


class Grip(Generic[H]):
    """What whoever holds something holds it by: when that is gone, it is given back in the background."""

    def __init__(self, held: H) -> None:
        self.held = held
        self._is_taken = False

    def taken(self) -> Grip[H]:
        """The caller has it: its work may begin."""
        self._is_taken = True
        return self

    def __del__(self) -> None:
        # Where the interpreter ends, what this needs may be gone already.
        with contextlib.suppress(Exception):
            self.held.dropped(self._is_taken)


class Held:
    """What a claim and a lock share."""

    what: str
    """For people to read."""

    def __init__(
        self, connection: Connection, ref: pb.LeaseRef, message: Any, terms: Terms, delay: float | None
    ) -> None:
        self._connection = connection
        self.loss = LossState()
        self._lease = Lease(ref, message.lease if message.HasField("lease") else None, delay)
        self._on_stream = OnStream(connection.keep_alive, self._lease, connection.timeout)
        self.is_settled = False
        keeping = Keeping(terms, self.loss, self._lease.news, self._renew)
        self._keeping = asyncio.ensure_future(keeping.run())
        connection.held.add(self)

    async def _renew(self, limit: float) -> Renewal:
        return await self._on_stream.renew(limit, self._renew_by_call)

    async def _renew_by_call(self, limit: float) -> Renewal:
        raise NotImplementedError

    def _let_go(self) -> None:
        """It is not renewed any more."""
        self.is_settled = True
        if self in self._connection.held:
            self._connection.held.discard(self)
            self._keeping.cancel()
            detached = self._connection.keep_alive.give_up(self._lease)
            # One that was to end with the stream may do so still, unless its end is waited for.
            if detached is not None and self._lease.end_on_close is not None:
                self._connection.in_background(_done(detached, self._connection.timeout))

    def give_back(self, was_taken: bool = True) -> None:
        """In the background."""
        raise NotImplementedError

    def dropped(self, was_taken: bool) -> None:
        """Nobody has it any more. On any thread, and in any process."""
        if not self.is_settled and self.is_here():
            self._connection.runtime.post(lambda: self.give_back(was_taken))

    def leave(self) -> None:
        """Lets go of it without a word. On any thread."""
        self.check()
        self.is_settled = True
        self._connection.runtime.post(self._let_go)

    def is_here(self) -> bool:
        """Whether it is of this process. On any thread."""
        return self._connection.pid == os.getpid()

    def check(self) -> None:
        """On any thread."""
        if not self.is_here():
            raise WrongProcess(
                f"{self.what} is held by process {self._connection.pid}, and this is its child {os.getpid()}: "
                "ask for it here, or leave it to the parent"
            )

    def raise_if_lost(self) -> None:
        """On any thread."""
        error = self.loss.error(self.what)
        if error is not None:
            raise error

    def _lost(self, lost: pb.Lost) -> LeaseLost:
        return lease_lost(self.what, wire.loss(lost))


class ClaimCore(Held):
    """A claim that is held."""

    def __init__(
        self,
        connection: Connection,
        message: pb.ClaimRequest,
        end_on_close: bool,
        granted: pb.Claimed,
        sent: float,
        ours: bool,
    ) -> None:
        self.what = f"the claim of {message.key!r}"
        self.key = message.key
        self.token = granted.claim_token
        self.fencing_token = granted.fencing_token
        self.attempt = granted.attempt
        self.taken_over = granted.taken_over
        self.already_held = granted.already_held
        self.checkpoint = granted.checkpoint
        self._message = message
        self._is_token_ours = ours
        self._receipt = granted.receipt
        # What it is completed with, from when its work is done. From then on the claim is not given up any more, as the
        # next try would do the work again.
        self._result: pb.CompleteRequest | None = None
        self._storing: asyncio.Task[None] | None = None
        # Where its token held it before, checkpoints may have been saved that are not counted here: these come after.
        self._checkpoints = time.time_ns() // 1_000_000 if granted.already_held else 0
        # Every call of the claim names it like that.
        self._names: dict[str, Any] = {
            "tenant": message.tenant,
            "scope": message.scope,
            "key": message.key,
            "claim_token": granted.claim_token,
        }
        ref = pb.LeaseRef(
            tenant=message.tenant,
            claim=pb.ClaimRef(scope=message.scope, key=message.key, claim_token=granted.claim_token),
        )
        terms = Terms(
            lease=wire.from_wire(message.lease) if message.HasField("lease") else DEFAULT_LEASE,
            until=sent + wire.from_wire(granted.lease_left),
            after_its_time=AfterItsTime.GO_ON,
            at_once=end_on_close,
        )
        super().__init__(connection, ref, message, terms, 0.0 if end_on_close else None)

    def _renewal(self) -> pb.RenewClaimRequest:
        message = pb.RenewClaimRequest(**self._names)
        if self._message.HasField("lease"):
            message.lease.CopyFrom(self._message.lease)
        return message

    async def _renew_by_call(self, limit: float) -> Renewal:
        return await self._renewed(self._renewal(), limit)

    async def _renewed(self, message: pb.RenewClaimRequest, limit: float | None) -> Renewal:
        answer: pb.RenewClaimResponse = await self._connection.call("RenewClaim", message, limit=limit)
        outcome = answer.WhichOneof("outcome")
        if outcome == "renewed":
            return Renewed(wire.from_wire(answer.renewed.lease_left))
        if outcome == "lost":
            return wire.loss(answer.lost)
        raise failure.unknown_outcome("RenewClaim")

    async def save_checkpoint(self, data: bytes) -> None:
        self.check()
        message = self._renewal()
        message.checkpoint = data
        self._checkpoints += 1
        message.checkpoint_sequence = self._checkpoints
        renewal = await self._renewed(message, None)
        if isinstance(renewal, Loss):
            raise lease_lost(self.what, renewal)

    def mark_done(self) -> None:
        """Whatever happens from now on, that is remembered. On any thread."""
        if self._result is None:
            self._result = self._completion()

    def complete(
        self, response: Response | None, retention: Duration | None, response_retention: Duration | None
    ) -> Coroutine[Any, Any, None]:
        """On any thread, but for what it returns."""
        self.check()
        self._remember(response, retention, response_retention)
        return self._complete()

    def complete_later(self, response: Response | None, response_retention: Duration | None) -> None:
        """Goes on completing it in the background. On any thread."""
        self._remember(response, None, response_retention)
        self._connection.runtime.post(self._store_at_last)

    def _completion(self) -> pb.CompleteRequest:
        return pb.CompleteRequest(**self._names, receipt=self._receipt)

    def _remember(
        self, response: Response | None, retention: Duration | None, response_retention: Duration | None
    ) -> None:
        self.mark_done()
        message = self._completion()
        if response is not None:
            message.response.CopyFrom(wire.stored_response(response))
        if retention is not None:
            message.retention.CopyFrom(wire.to_wire(retention))
        if response_retention is not None:
            message.response_retention.CopyFrom(wire.to_wire(response_retention))
        self._result = message

    async def _complete(self) -> None:
        try:
            await self._send_result()
        except asyncio.CancelledError:
            self._store_at_last()
            raise

    async def _send_result(self) -> None:
        answer: pb.CompleteResponse = await self._connection.call("Complete", self._result)
        outcome = answer.WhichOneof("outcome")
        if outcome is None:
            raise failure.unknown_outcome("Complete")
        self._let_go()
        if outcome == "lost":
            raise self._lost(answer.lost)

    async def store(self) -> None:
        """Completes it with what is known. A result that is refused is left out: that the work is done is remembered
        all the same."""
        try:
            await self._send_result()
        except CallFailed as failed:
            if failed.kind is not ErrorKind.INVALID or self._result == self._completion():
                raise
            log.error("the result of %s was refused, and is left out: %s", self.what, failed)
            self._result = self._completion()
            await self._send_result()

    def _store_at_last(self) -> None:
        if self._storing is None and not self.is_settled:
            self._storing = self._connection.in_background(completion_retry.store(self))

    def _stop_storing(self) -> None:
        if self._storing is not None and self._storing is not asyncio.current_task():
            self._storing.cancel()

    def _let_go(self) -> None:
        super()._let_go()
        self._stop_storing()

    def _abandonment(self, effect: Effect, reason: str, keep_checkpoint: bool) -> pb.AbandonRequest:
        return pb.AbandonRequest(
            **self._names, effect=wire.EFFECTS[Effect(effect)], reason=reason, keep_checkpoint=keep_checkpoint
        )

    async def abandon(self, effect: Effect, reason: str, keep_checkpoint: bool = False) -> None:
        self.check()
        self._stop_storing()
        message = self._abandonment(effect, reason, keep_checkpoint)
        try:
            answer: pb.AbandonResponse = await self._connection.call("Abandon", message)
        except asyncio.CancelledError:
            self._connection.quietly("Abandon", message)
            raise
        finally:
            # Whatever became of it: this token is not to do the work any more.
            self._let_go()
        outcome = answer.WhichOneof("outcome")
        if outcome == "lost":
            raise self._lost(answer.lost)
        if outcome is None:
            raise failure.unknown_outcome("Abandon")

    def give_back(self, was_taken: bool = True) -> None:
        if self.is_settled:
            return
        self._let_go()
        if self._result is not None:
            self._connection.store_at_the_end(completion_retry.store_before_the_end(self))
            return
        if was_taken:
            message = self._abandonment(Effect.UNKNOWN, "its holder gave up in mid-work", False)
        elif self._is_token_ours:
            message = unheard(self._message)
        else:
            return
        self._connection.quietly("Abandon", message)

    def dropped(self, was_taken: bool) -> None:
        if self._result is None:
            super().dropped(was_taken)
        elif self.is_here():
            self._connection.runtime.post(self._store_at_last)

    def ending(self, error: BaseException | None) -> Callable[[], Coroutine[Any, Any, None]] | None:
        """What is left to do at the end of a block, if anything. On any thread, and in any process."""
        if self.is_settled or not self.is_here():
            return None
        if isinstance(error, NoEffect):
            effect, reason = Effect.NONE, "the work failed without effect"
        elif error is not None:
            effect, reason = Effect.UNKNOWN, f"the work failed: {type(error).__name__}"
        else:
            effect, reason = Effect.UNKNOWN, "the work ended without a result"
        return lambda: self.end(effect, reason)

    async def end(self, effect: Effect, reason: str) -> None:
        """Gives it up, unless it was settled, also on the way here, or its work is done: then that is stored."""
        if self._result is not None:
            self._store_at_last()
        elif not self.is_settled:
            await self.abandon(effect, reason)

    def downstream_key(self, name: str) -> str:
        """On any thread."""
        digest = hashlib.sha256()
        for part in ("claimlock-downstream-1", self._names["tenant"], self._names["scope"], self._names["key"], name):
            encoded = part.encode()
            digest.update(len(encoded).to_bytes(8, "big"))
            digest.update(encoded)
        return digest.hexdigest()


def unheard(claim: pb.ClaimRequest) -> pb.AbandonRequest:
    """Gives up what may have been granted by this claim; its work was not started."""
    return pb.AbandonRequest(
        tenant=claim.tenant,
        scope=claim.scope,
        key=claim.key,
        claim_token=claim.claim_token,
        effect=pb.ABANDON_EFFECT_NONE,
        keep_checkpoint=True,
        reason="its caller gave up before it heard of the claim",
    )


class LockCore(Held):
    """A lock that is held."""

    def __init__(
        self,
        connection: Connection,
        message: pb.AcquireLockRequest,
        end_on_close: bool,
        granted: pb.LockAcquired,
        sent: float,
        ours: bool,
    ) -> None:
        self.what = f"the lock on {message.resource!r}"
        self.resource = message.resource
        self.token = granted.lock_token
        self.fencing_token = granted.fencing_token
        self._message = message
        self._is_token_ours = ours
        ref = pb.LeaseRef(
            tenant=message.tenant, lock=pb.LockRef(resource=message.resource, lock_token=message.lock_token)
        )
        terms = Terms(
            lease=wire.from_wire(message.lease) if message.HasField("lease") else DEFAULT_LEASE,
            # It was granted when the wait in turn was over, which may be long after the call was sent.
            until=sent + wire.from_wire(granted.waited) + wire.from_wire(granted.lease_left),
            after_its_time=AfterItsTime.STOP,
            at_once=end_on_close,
        )
        delay = wire.from_wire(message.lock_delay) if end_on_close else None
        super().__init__(connection, ref, message, terms, delay)

    async def _renew_by_call(self, limit: float) -> Renewal:
        message = pb.RenewLockRequest(
            tenant=self._message.tenant, resource=self.resource, lock_token=self._message.lock_token
        )
        if self._message.HasField("lease"):
            message.lease.CopyFrom(self._message.lease)
        answer: pb.RenewLockResponse = await self._connection.call("RenewLock", message, limit=limit)
        outcome = answer.WhichOneof("outcome")
        if outcome == "renewed":
            return Renewed(wire.from_wire(answer.renewed.lease_left))
        if outcome == "lost":
            return wire.loss(answer.lost)
        raise failure.unknown_outcome("RenewLock")

    async def release(self) -> float:
        self.check()
        message = release_of(self._message)
        try:
            answer: pb.ReleaseLockResponse = await self._connection.call("ReleaseLock", message)
        except asyncio.CancelledError:
            self._connection.quietly("ReleaseLock", message)
            raise
        finally:
            self._let_go()
        outcome = answer.WhichOneof("outcome")
        if outcome == "lost":
            raise self._lost(answer.lost)
        if outcome is None:
            raise failure.unknown_outcome("ReleaseLock")
        return wire.from_wire(answer.released.free_in)

    def give_back(self, was_taken: bool = True) -> None:
        if self.is_settled:
            return
        self._let_go()
        # Released after a loss it would be free at once, and not after its delay, which is there for work that still
        # goes on.
        if (was_taken or self._is_token_ours) and self.loss.loss is None:
            self._connection.quietly("ReleaseLock", release_of(self._message))

    def ending(self) -> Callable[[], Coroutine[Any, Any, None]] | None:
        """What is left to do at the end of a block, if anything; raises where the lock was lost. On any thread, and
        in any process."""
        if self.is_settled or not self.is_here():
            return None
        return self._end

    async def _end(self) -> None:
        error = self.loss.error(self.what)
        if error is not None:
            self._let_go()
            raise error
        await self.release()


def release_of(acquisition: pb.AcquireLockRequest) -> pb.ReleaseLockRequest:
    return pb.ReleaseLockRequest(
        tenant=acquisition.tenant, resource=acquisition.resource, lock_token=acquisition.lock_token
    )


async def _done(detached: asyncio.Future[Any], timeout: float) -> None:
    # What does not get through in time is bounded by its lease.
    await asyncio.wait([detached], timeout=timeout)
