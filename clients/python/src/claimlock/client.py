"""The synchronous client. It waits for what the one core does on a thread of its own; see :mod:`claimlock.aio`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, TypeVar

from . import outcome
from ._core import deferred, idempotency
from ._core.client import Core
from ._core.handles import ClaimCore, Grip, LockCore
from .errors import CallFailed, ErrorKind, LockHeld
from .request import Duration, Effect, LockMode, LockRequest, Request, Response
from .settings import Settings
from .signals import LossSignal
from .v1 import coordination_pb2 as pb

if TYPE_CHECKING:
    from .aio import AsyncClaimlock

__all__ = ["Claim", "Claimlock", "HeldLock"]

T = TypeVar("T")


class Claimlock:
    """Asks the service. Made from the environment but for what is given here; see :class:`claimlock.Settings`.

    Threads may share one, and so may the processes that are forked from this one: each has a connection of its own,
    made at its first call. ``with Claimlock() as client:`` closes it at the end.

    Every call has a deadline, ``call_timeout`` seconds beside what it waits for. UNAVAILABLE is tried again until then,
    with the same token, after jittered pauses no shorter than the service asked for; nothing else is tried again.

    Raises:
        BadSettings: where no connection can be made from the settings.
    """

    def __init__(
        self,
        endpoint: str | None = None,
        *,
        tenant: str | None = None,
        credential: str | None = None,
        credential_file: str | None = None,
        ca_file: str | None = None,
        client_cert_file: str | None = None,
        client_key_file: str | None = None,
        call_timeout: Duration | None = None,
        traceparent: str | None = None,
        pipeline: bool = False,
    ) -> None:
        self._core = Core.from_given(
            endpoint=endpoint,
            tenant=tenant,
            credential=credential,
            credential_file=credential_file,
            ca_file=ca_file,
            client_cert_file=client_cert_file,
            client_key_file=client_key_file,
            call_timeout=call_timeout,
            traceparent=traceparent,
            pipeline=pipeline,
        )

    @classmethod
    def from_settings(cls, settings: Settings) -> Claimlock:
        """With these settings, whatever the environment says."""
        return cls._of(Core(settings))

    @classmethod
    def _of(cls, core: Core) -> Claimlock:
        client = cls.__new__(cls)
        client._core = core
        return client

    @property
    def settings(self) -> Settings:
        """What it was made with."""
        return self._core.settings

    def as_async(self) -> AsyncClaimlock:
        """The asynchronous twin, on the same connection."""
        from .aio import AsyncClaimlock

        return AsyncClaimlock._of(self._core)

    def begin(self, request: Request) -> outcome.Attempt[Claim]:
        """Asks for a claim. One that is granted is kept alive in the background until it is settled or let go of.

        Raises:
            CallFailed: where it could not be answered in time, or is refused. What may have been granted is given
            back in
                the background, unless the token is the caller's own.
        """
        return self._begin([request], None)

    def _begin(self, requests: Sequence[Request], legacy: Request | None) -> outcome.Attempt[Claim]:
        answer = self._core.run(lambda: idempotency.begin(self._core, requests, legacy))
        return outcome.Claimed(Claim(self._core, answer.claim)) if isinstance(answer, outcome.Claimed) else answer

    def idempotent(
        self,
        request: Request,
        work: Callable[[Claim], T],
        *,
        store_as: Callable[[T], object] | None = None,
        restore: Callable[[Any], T] | None = None,
    ) -> outcome.Done[T]:
        """Does the work unless it has been done, and remembers its result.

        The result is stored. A dict or list that ``json.dumps`` accepts is returned in its JSON form each time, so a
        tuple inside it is a list the first time too. Other results keep their types: a :class:`Response`, a tuple such
        as Flask's ``body, 402``, a ``Decimal``, a dataclass. ``store_as`` converts the result to what is stored, such
        as a reference in place of personal data, and ``restore`` converts it back on replay.

        Work that raises abandons the claim, with effect NONE where it raised :class:`NoEffect`, else UNKNOWN. Once it
        is done, a caller who gives up leaves its result to be stored in the background.

        Raises:
            TypeError: the work is asynchronous or a generator (the key stays free), or its result has an unsupported
                type (the key is completed without a result).
            InFlight: somebody else does it.
            Mismatch: the key was used for another request.
            Uncertain: somebody fell silent who may have done it.
            ResponseGone: it is done, but no result of it is kept.
            LeaseLost: the token that the request brought is spent, or the work was done, but its claim was lost
            meanwhile:
                then ``response`` is set.
            NotStored: the work was done, but its result could not be stored.
            CallFailed: the claim could not be asked for: the work was not started.
        """
        deferred.check_function(work, allow_async=False)
        return self._finish(self.begin(request), request, work, store_as, restore)

    def _finish(
        self,
        attempt: outcome.Attempt[Claim],
        request: Request,
        work: Callable[[Claim], T],
        store_as: Callable[[T], object] | None,
        restore: Callable[[Any], T] | None,
        decorated: Callable[..., object] | None = None,
    ) -> outcome.Done[T]:
        """Replays or runs the work. ``decorated`` is the user's function if ``work`` comes from a decorator."""
        if not isinstance(attempt, outcome.Claimed):
            return idempotency.replayed(attempt, request, restore)
        with attempt.claim as claim:
            value = work(claim)
            if error := deferred.not_run(decorated or work, value):
                claim.abandon(Effect.NONE, reason="the work did not run", keep_checkpoint=bool(claim.checkpoint))
                raise error
            claim._claim.mark_done()
            try:
                result = idempotency.Result(value, store_as, exact_types=decorated is not None)
            except Exception:
                # It is done, which is remembered whatever becomes of its result.
                with idempotency.storing(claim, None):
                    claim.complete()
                raise
            with idempotency.storing(claim, result.response):
                try:
                    claim.complete(result.response, response_retention=request.response_retention)
                except CallFailed as failed:
                    if failed.kind is ErrorKind.INVALID:
                        # Over the service's limits: likewise.
                        claim.complete()
                    raise
            return result.done()

    def try_lock(
        self,
        resource: str,
        *,
        token: str | None = None,
        holder: str | None = None,
        lease: Duration | None = None,
        mode: LockMode = LockMode.EXCLUSIVE,
        max_holders: int = 0,
        hold_at_least: Duration | None = None,
        lock_delay: Duration | None = None,
        end_on_close: bool = False,
        tenant: str = "",
    ) -> HeldLock | None:
        """Acquires a lock if nobody holds it: ``None`` if somebody does. See :class:`LockRequest` for the options.

        Raises:
            LeaseLost: the token that was given is spent.
            CallFailed: where it could not be answered in time, or is refused.
        """
        lock = LockRequest(
            resource,
            token=token,
            holder=holder,
            lease=lease,
            mode=mode,
            max_holders=max_holders,
            hold_at_least=hold_at_least,
            lock_delay=lock_delay,
            end_on_close=end_on_close,
            tenant=tenant,
        )
        try:
            return self.acquire(lock)
        except LockHeld:
            return None

    def lock(
        self,
        resource: str,
        *,
        wait: Duration | None = None,
        token: str | None = None,
        holder: str | None = None,
        lease: Duration | None = None,
        mode: LockMode = LockMode.EXCLUSIVE,
        max_holders: int = 0,
        hold_at_least: Duration | None = None,
        lock_delay: Duration | None = None,
        end_on_close: bool = False,
        tenant: str = "",
    ) -> HeldLock:
        """Acquires a lock, waiting in turn for ``wait`` seconds, or for as long as it takes where that is ``None``. A
        service that is not heard of for ``call_timeout`` ends the wait.

        ``with client.lock("report", wait=5) as lock:`` releases it at the end of the block.

        Raises:
            LockHeld: others hold it, and the wait is over.
            LeaseLost: the token that was given is spent.
            CallFailed: where it could not be answered in time, or is refused.
        """
        lock = LockRequest(
            resource,
            token=token,
            holder=holder,
            lease=lease,
            mode=mode,
            max_holders=max_holders,
            hold_at_least=hold_at_least,
            lock_delay=lock_delay,
            end_on_close=end_on_close,
            tenant=tenant,
        )
        return self.acquire(lock, wait=wait)

    def acquire(self, lock: LockRequest, *, wait: Duration | None = 0.0) -> HeldLock:
        """The same by a :class:`LockRequest`; without a wait it is answered at once.

        Raises:
            LockHeld, LeaseLost, CallFailed: as :meth:`lock`.
        """
        return HeldLock(self._core, self._core.run(lambda: self._core.acquire(lock, wait)))

    def claim(self, message: pb.ClaimRequest, *, timeout: Duration | None = None) -> pb.ClaimResponse:
        """The call as it is, with the deadline and the retries that every call has. Nothing is kept alive or given
        back.

        ``timeout`` is the call's own in place of the client's ``call_timeout``, in seconds.

        Raises:
            CallFailed: where it could not be answered in time, or is refused.
        """
        return self._core.run(lambda: self._core.call("Claim", message, pb.ClaimResponse, timeout))

    def renew_claim(self, message: pb.RenewClaimRequest, *, timeout: Duration | None = None) -> pb.RenewClaimResponse:
        """Extends the lease on a claim; see :meth:`claim`."""
        return self._core.run(lambda: self._core.call("RenewClaim", message, pb.RenewClaimResponse, timeout))

    def complete(self, message: pb.CompleteRequest, *, timeout: Duration | None = None) -> pb.CompleteResponse:
        """Stores the result of the work; see :meth:`claim`."""
        return self._core.run(lambda: self._core.call("Complete", message, pb.CompleteResponse, timeout))

    def abandon(self, message: pb.AbandonRequest, *, timeout: Duration | None = None) -> pb.AbandonResponse:
        """Gives a claim up; see :meth:`claim`."""
        return self._core.run(lambda: self._core.call("Abandon", message, pb.AbandonResponse, timeout))

    def acquire_lock(
        self, message: pb.AcquireLockRequest, *, timeout: Duration | None = None
    ) -> pb.AcquireLockResponse:
        """Acquires a lock; see :meth:`claim`."""
        return self._core.run(lambda: self._core.call("AcquireLock", message, pb.AcquireLockResponse, timeout))

    def renew_lock(self, message: pb.RenewLockRequest, *, timeout: Duration | None = None) -> pb.RenewLockResponse:
        """Extends the lease on a lock; see :meth:`claim`."""
        return self._core.run(lambda: self._core.call("RenewLock", message, pb.RenewLockResponse, timeout))

    def release_lock(
        self, message: pb.ReleaseLockRequest, *, timeout: Duration | None = None
    ) -> pb.ReleaseLockResponse:
        """Releases a lock; see :meth:`claim`."""
        return self._core.run(lambda: self._core.call("ReleaseLock", message, pb.ReleaseLockResponse, timeout))

    def close(self, timeout: Duration | None = None) -> None:
        """Waits for what is given back in the background, no longer than ``timeout`` seconds, and closes the
        connection. Unless that is given it is two seconds, and ten where the result of work that is done is not stored
        yet.

        What is still held is given back too. A call after that connects anew.
        """
        self._core.close(timeout)

    def __enter__(self) -> Claimlock:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"Claimlock({self.settings.endpoint!r}, tenant={self.settings.tenant!r})"


class Claim:
    """A claim that is held, and kept alive until it is settled.

    As a context manager it abandons a claim that the block leaves unsettled: with effect NONE where the block raised
    :class:`NoEffect`, else UNKNOWN. One that nobody refers to any more is abandoned in the background with effect
    UNKNOWN. Once :meth:`complete` was called, neither happens: its result goes on being stored in the background.
    """

    def __init__(self, core: Core, grip: Grip[ClaimCore]) -> None:
        self._core = core
        self._grip = grip.taken()
        self._claim = grip.held
        self._lost = LossSignal(self._claim.loss)

    @property
    def key(self) -> str:
        """Its idempotency key."""
        return self._claim.key

    @property
    def token(self) -> str:
        """The token that holds it."""
        return self._claim.token

    @property
    def fencing_token(self) -> int:
        """Higher than that of every earlier grant of the key. Hand it to whatever the work changes."""
        return self._claim.fencing_token

    @property
    def attempt(self) -> int:
        """1 for the first grant of the key."""
        return self._claim.attempt

    @property
    def taken_over(self) -> bool:
        """Whether an earlier holder may have had an effect."""
        return self._claim.taken_over

    @property
    def already_held(self) -> bool:
        """Whether its token held it already: a call was repeated, or somebody else uses the same token."""
        return self._claim.already_held

    @property
    def checkpoint(self) -> bytes:
        """What an earlier attempt saved; empty if nothing."""
        return self._claim.checkpoint

    @property
    def lost(self) -> LossSignal:
        """Set while the claim counts as lost. After NOT_RENEWED it may come back, if nobody took it meanwhile:
        completing it tells."""
        return self._lost

    def raise_if_lost(self) -> None:
        """Raises:
        LeaseLost: where the claim counts as lost."""
        self._claim.raise_if_lost()

    def downstream_key(self, name: str) -> str:
        """A key that is the same over all attempts, to hand to a service that this work calls, such as a payment
        provider.

        64 hexadecimal digits, made of the client's tenant, scope, key and ``name``.
        """
        return self._claim.downstream_key(name)

    def save_checkpoint(self, data: bytes) -> None:
        """Saves how far the work has come, for the next attempt should this one fall silent. At most 64 KiB.

        Raises:
            LeaseLost: the claim is no longer held.
            CallFailed: where it could not be answered in time, or is refused.
        """
        self._core.run(lambda: self._claim.save_checkpoint(data))

    def complete(
        self,
        response: Response | None = None,
        *,
        retention: Duration | None = None,
        response_retention: Duration | None = None,
    ) -> None:
        """Stores the result of the work; ``None`` stores that it is done. ``retention`` seconds from now the key is
        forgotten, and ``response_retention`` seconds from now the response.

        Raises:
            LeaseLost: nothing was stored: the claim is no longer held.
            CallFailed: where it could not be answered in time, or is refused: then the claim is still held and can be
                completed again, or abandoned. Where neither is done, storing goes on in the background from the end of
                the block, for ten minutes.
        """
        self._core.run(lambda: self._claim.complete(response, retention, response_retention))

    def abandon(self, effect: Effect = Effect.UNKNOWN, *, reason: str = "", keep_checkpoint: bool = False) -> None:
        """Gives the claim up. With ``Effect.NONE`` the next claim may do the work.

        Raises:
            LeaseLost: the claim was no longer held.
            CallFailed: where it could not be answered in time, or is refused.
        """
        self._core.run(lambda: self._claim.abandon(effect, reason, keep_checkpoint))

    def leave(self) -> None:
        """Lets go of the claim without a word: it stands until its lease ends. For work that was done, and whose result
        could not be stored."""
        self._claim.leave()

    def _give_up(self, effect: Effect, reason: str) -> None:
        """Abandons it, unless it was settled or its work is done."""
        self._core.run(lambda: self._claim.end(effect, reason))

    def __enter__(self) -> Claim:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> Literal[False]:
        self._core.run_quietly(self._claim.ending(error))
        return False


class HeldLock:
    """A lock that is held, and kept alive until it is released.

    As a context manager it releases the lock at the end of the block, and raises :class:`LeaseLost` there if it was
    lost meanwhile, unless the block raised something itself. A lock that nobody refers to any more is released in the
    background.
    """

    def __init__(self, core: Core, grip: Grip[LockCore]) -> None:
        self._core = core
        self._grip = grip.taken()
        self._lock = grip.held
        self._lost = LossSignal(self._lock.loss)

    @property
    def resource(self) -> str:
        """What is locked."""
        return self._lock.resource

    @property
    def token(self) -> str:
        """The token that holds it."""
        return self._lock.token

    @property
    def fencing_token(self) -> int:
        """Higher than that of every earlier acquisition of the resource. Hand it to whatever the lock protects, and
        have that refuse a smaller one."""
        return self._lock.fencing_token

    @property
    def lost(self) -> LossSignal:
        """Set when the lock is lost: by the service's word, or when its lease has ended on this process's clock."""
        return self._lost

    def raise_if_lost(self) -> None:
        """Raises:
        LeaseLost: where the lock is lost."""
        self._lock.raise_if_lost()

    def release(self) -> float:
        """Releases it. Returns for how many seconds it stays taken because of ``hold_at_least``.

        Raises:
            LeaseLost: it was not held any more.
            CallFailed: where it could not be answered in time: the lease bounds the lock then.
        """
        return self._core.run(self._lock.release)

    def leave(self) -> None:
        """Lets go of the lock without a word: it stands until its lease and its lock delay end."""
        self._lock.leave()

    def __enter__(self) -> HeldLock:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> Literal[False]:
        lost = self._core.run_quietly(self._lock.ending())
        if error is None and lost is not None:
            raise lost
        return False
