"""The synchronous client. For asyncio, see :mod:`claimlock.aio`."""

import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import CancelledError
from dataclasses import replace
from functools import cached_property
from types import TracebackType
from typing import Any, Literal, Self, cast

from . import outcome
from ._base import BaseClaim, BaseClient, BaseGroup, BaseLock, BaseLocks
from ._core import election, group, waiting
from ._core.client import run_cleanup
from ._core.effects import steps
from ._core.effects.call_step import CallStep
from ._core.effects.coroutines import block
from ._core.held_lock import LockCore
from ._core.idempotency import credentials, idempotency, transaction
from ._core.util import deferred
from .errors import CallFailed, ErrorKind, LockHeld
from .request import Duration, Effect, LockMode, LockRequest, Mode, Request, Response
from .signals import LossSignal
from .steps import NotFound
lazy from .aio import AsyncClaimlock
lazy from .v1 import coordination_pb2 as pb

__all__ = ["Claim", "Claimlock", "HeldLock", "LockGroup", "Term"]


class Claimlock(BaseClient):
    """The synchronous client. Arguments override environment variables; see :class:`claimlock.Settings`.

    It is thread-safe and fork-safe: each process opens its own connection on its first call. ``with Claimlock() as
    client:`` closes it on exit.

    A call's deadline is ``call_timeout`` plus any requested wait. Until then, UNAVAILABLE and quota errors with a retry
    delay are retried with the same token and jittered backoff, never sooner than the server requested. An
    authentication failure is retried if the credential file has changed.

    Raises:
        BadSettings: the settings are invalid.
    """

    def as_async(self) -> AsyncClaimlock:
        """Returns an asynchronous client that shares this connection."""
        return AsyncClaimlock._of(self._core)

    def begin(self, request: Request) -> outcome.Attempt[Claim]:
        """Requests a claim. A granted claim is renewed in the background until it is completed, abandoned or left.

        Raises:
            CallFailed: the call timed out or was rejected. Any undelivered grant is rolled back in the background,
                unless the caller supplied the token.
        """
        return self._begin([request], None)

    def _begin(self, requests: Sequence[Request], legacy: Request | None) -> outcome.Attempt[Claim]:
        if uncommitted := transaction.find(self._core, requests[0]):
            # Waiting for our own commit would never succeed. The server only compares the requests.
            requests, legacy = [replace(each, wait=0.0) for each in requests], None
        attempt = waiting.run(idempotency.begin(self._core, requests, legacy))
        if uncommitted and isinstance(attempt, outcome.InFlight):
            return outcome.Replay(credentials.for_storage(requests[0], uncommitted.response))
        return outcome.Claimed(Claim(self._core, attempt.claim)) if isinstance(attempt, outcome.Claimed) else attempt

    def idempotent[T](
        self,
        request: Request,
        work: Callable[[Claim], T],
        *,
        store_as: Callable[[T], object] | None = None,
        restore: Callable[[Any], T] | None = None,
        transactional: bool | None = None,
    ) -> outcome.Done[T]:
        """Runs the work once per key, and replays its result to later calls.

        The result is stored. A dict or list that ``json.dumps`` accepts is returned in its JSON form each time, so a
        tuple inside it is a list the first time too. Other results keep their types: a :class:`Response`, a tuple such
        as Flask's ``body, 402``, a ``Decimal``, a dataclass. ``store_as`` converts the result to what is stored, such
        as a reference in place of personal data, and ``restore`` converts it back on replay.

        If the work raises, the claim is abandoned with effect NONE for :class:`NoEffect`, otherwise UNKNOWN. If the
        caller is interrupted after the work has finished, the result is stored in the background. Inside Django's
        ``atomic()``, work that may have written to the database is stored after the commit, and a rollback counts as
        an exception. ``transactional`` overrides that guess.

        Raises:
            TypeError: the work is asynchronous or a generator (the key stays free), or its result has an unsupported
                type (the key is completed without a result).
            InFlight: another attempt is in progress.
            Mismatch: the key was used for a different request.
            Uncertain: the outcome of an earlier attempt is unknown.
            ResponseGone: the claim is completed, but has no stored result.
            LeaseLost: the supplied token is spent, or the claim was lost while the work ran (``response`` is then set).
            NotStored: the work ran, but its result could not be stored.
            CallFailed: the claim request failed, and the work did not start.
        """
        deferred.check_function(work, allow_async=False)
        return self._finish(self.begin(request), request, work, store_as, restore, None, transactional)

    def _finish[T](
        self,
        attempt: outcome.Attempt[Claim],
        request: Request,
        work: Callable[[Claim], T],
        store_as: Callable[[T], object] | None,
        restore: Callable[[Any], T] | None,
        decorated: Callable[..., object] | None = None,
        transactional: bool | None = None,
    ) -> outcome.Done[T]:
        """Replays or runs the work. ``decorated`` is the user's function if ``work`` comes from a decorator."""
        if not isinstance(attempt, outcome.Claimed):
            return idempotency.replayed(attempt, request, restore)
        with attempt.claim as claim:
            claim._claim.work.function = decorated
            used_transactions = transaction.watch(transactional, claim._claim.work)
            with claim._claim.steps:
                value = work(claim)
            if error := deferred.not_run(decorated or work, value):
                claim.abandon(Effect.NONE, reason="the work did not run", keep_checkpoint=bool(claim.checkpoint))
                raise error
            if not (transactions := used_transactions()):
                claim._claim.mark_done()
            try:
                result = idempotency.Result(value, store_as, exact_types=decorated is not None)
            except Exception:
                # The work ran, so complete the claim even without a result.
                with idempotency.storing(claim, None):
                    claim.complete()
                raise
            if transactions:
                transaction.Uncommitted(claim, request, result.response).store_after(transactions)
                return result.done()
            with idempotency.storing(claim, result.response):
                try:
                    claim.complete(result.response, response_retention=request.response_retention)
                except CallFailed as failed:
                    if failed.kind is ErrorKind.INVALID:
                        # The result exceeds the server's limits. Complete without it.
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
        renew: bool = True,
        mode: Mode = LockMode.EXCLUSIVE,
        max_holders: int = 0,
        hold_at_least: Duration | None = None,
        lock_delay: Duration | None = None,
        end_on_close: bool = False,
        tenant: str = "",
    ) -> HeldLock | None:
        """Acquires a lock without waiting, or returns ``None`` if it is held. :class:`LockRequest` lists the options.

        Raises:
            LeaseLost: the supplied token is spent.
            CallFailed: the call timed out or was rejected.
        """
        lock = LockRequest(
            resource,
            token=token,
            holder=holder,
            lease=lease,
            renew=renew,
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
        standby: bool = False,
        token: str | None = None,
        holder: str | None = None,
        lease: Duration | None = None,
        renew: bool = True,
        mode: Mode = LockMode.EXCLUSIVE,
        max_holders: int = 0,
        hold_at_least: Duration | None = None,
        lock_delay: Duration | None = None,
        end_on_close: bool = False,
        tenant: str = "",
    ) -> HeldLock:
        """Acquires a lock, waiting in FIFO order for up to ``wait`` seconds, or indefinitely for ``None``.

        The wait fails if the server is unreachable for ``call_timeout``, unless it was well under way or a server or
        proxy has reported an outage. ``with client.lock("report", wait=5) as lock:`` releases the lock on exit.

        Raises:
            LockHeld: the lock is still held after the wait.
            LeaseLost: the supplied token is spent.
            CallFailed: the call timed out or was rejected.
            UsageError: the caller is inside Django's ``atomic()``, which would commit after the release.
        """
        if renew:  # A fixed lock may have no block, and is refused only if it enters one.
            transaction.refuse_lock()
        lock = LockRequest(
            resource,
            token=token,
            holder=holder,
            lease=lease,
            renew=renew,
            mode=mode,
            max_holders=max_holders,
            hold_at_least=hold_at_least,
            lock_delay=lock_delay,
            end_on_close=end_on_close,
            tenant=tenant,
            standby=standby,
        )
        return self.acquire(lock, wait=wait)

    def acquire(self, lock: LockRequest, *, wait: Duration | None = 0.0) -> HeldLock:
        """Like :meth:`lock`, but takes a :class:`LockRequest` and does not wait by default.

        Raises:
            LockHeld, LeaseLost, CallFailed: as :meth:`lock`.
        """
        return HeldLock(waiting.run(self._core.acquire(lock, wait)))

    def adopt_lock(
        self, ticket: str, *, holder: str | None = None, lease: Duration | None = None, renew: bool = False
    ) -> HeldLock:
        """Takes over a lock with the ticket from :meth:`HeldLock.hand_over`. Only one adopter of a ticket succeeds.

        The lock gets a new token and a higher fencing token, and keeps its ``lock_delay``. The lease is by default the
        ticket's, and stays fixed unless ``renew`` is set. A renewed lock that has no delay gets the default one.
        :class:`LockRequest` describes the options.

        Raises:
            ValueError: the ticket is malformed.
            LeaseLost: the lock has expired, or ``loss.reason`` is ADOPTED. The lock is never acquired anew.
            CallFailed: the call timed out or was rejected. Any undelivered grant goes back to the ticket.
        """
        return HeldLock(waiting.run(self._core.adopt(ticket, holder, lease, renew)))

    def lock_all(self, resources: group.Resources, *, wait: Duration | None = None, **options: Any) -> LockGroup:
        """Acquires up to 1,000 locks in order within one ``wait``. On failure, releases all and raises like ``lock``.

        A resource is a name or a :class:`LockRequest`, without ``token`` or ``hold_at_least``. ``options``, such as
        ``holder``, ``lease`` and ``renew``, fill in the fields that it leaves unset. Repeats must have equal options.
        Fixed leases are renewed until this call returns.
        """
        transaction.refuse_lock()
        return LockGroup(waiting.run(group.acquire(self._core, resources, options, wait)))

    def lead[T](
        self,
        name: str,
        work: Callable[[int, threading.Event], T],
        *,
        holder: str | None = None,
        lease: Duration = 15.0,
        lock_delay: Duration | None = None,
        end_on_close: bool = False,
        grace: Duration = 30.0,
        on_error: election.ErrorCallback | None = None,
        stop: threading.Event | None = None,
    ) -> T | None:
        """Calls ``work(fencing_token, cancelled)`` in each term, until it returns a result without being cancelled.

        Lost leases, work failures and outages go to ``on_error`` (default: the log) and are retried. Setting ``stop``
        cancels the work, renews for up to ``grace`` until it returns, and makes this call return ``None``.
        An invalid request, a rejected credential, a closed client or an exception from ``on_error`` also ends the call.

        ``cancelled`` is also set once the work returns or raises. Ctrl-C cannot set it sooner, so work that waits for
        its threads while unwinding would lead forever: pass ``stop=`` and set it from a signal handler. In the work,
        wait on ``cancelled``, never on ``stop``: a handler that interrupts ``stop.wait()`` or ``stop.set()`` can
        deadlock. For repeated signals, use ``once.acquire(False) and stop.set()``, with ``once = threading.Lock()``.
        """
        deferred.check_function(work, allow_async=False)
        transaction.refuse_lock()
        lock = LockRequest(name, holder=holder, lease=lease, lock_delay=lock_delay, end_on_close=end_on_close)
        return cast("T | None", election.Campaign(self._core, lock, grace, on_error, stop).lead(work))

    def current_term(self) -> Term:
        """Returns the term of the :meth:`lead` work that calls it. Raises :class:`UsageError` elsewhere."""
        return Term(election.current_lock())

    def leader(self, name: str) -> outcome.Leader | None:
        """Returns the current leader, or ``None`` for a vacancy. An outage raises :class:`CallFailed`."""
        return waiting.run(election.leader(self._core, name))

    def observe(
        self, name: str, *, on_error: election.ErrorCallback | None = None, stop: threading.Event | None = None
    ) -> Iterator[outcome.Leader | None]:
        """Yields :meth:`leader` and then each change, until ``stop`` is set. Errors are handled as in :meth:`lead`."""
        observer = election.Observer(self._core, name, on_error, stop)
        with observer.watching_stop(), contextlib.suppress(CancelledError):
            while True:
                yield observer.run(observer.next_state)

    def claim(self, message: pb.ClaimRequest, *, timeout: Duration | None = None) -> pb.ClaimResponse:
        """Makes a raw Claim call with the usual deadline and retries. The grant is not renewed or rolled back.

        ``timeout`` overrides ``call_timeout`` for this call.

        Raises:
            CallFailed: the call timed out or was rejected.
        """
        return cast("pb.ClaimResponse", waiting.run(self._core.call("Claim", message, timeout)))

    def renew_claim(self, message: pb.RenewClaimRequest, *, timeout: Duration | None = None) -> pb.RenewClaimResponse:
        """Extends the lease on a claim; see :meth:`claim`."""
        return cast("pb.RenewClaimResponse", waiting.run(self._core.call("RenewClaim", message, timeout)))

    def complete(self, message: pb.CompleteRequest, *, timeout: Duration | None = None) -> pb.CompleteResponse:
        """Stores the result of the work; see :meth:`claim`."""
        return cast("pb.CompleteResponse", waiting.run(self._core.call("Complete", message, timeout)))

    def abandon(self, message: pb.AbandonRequest, *, timeout: Duration | None = None) -> pb.AbandonResponse:
        """Abandons a claim; see :meth:`claim`."""
        return cast("pb.AbandonResponse", waiting.run(self._core.call("Abandon", message, timeout)))

    def acquire_lock(
        self, message: pb.AcquireLockRequest, *, timeout: Duration | None = None
    ) -> pb.AcquireLockResponse:
        """Acquires a lock; see :meth:`claim`."""
        return cast("pb.AcquireLockResponse", waiting.run(self._core.call("AcquireLock", message, timeout)))

    def renew_lock(self, message: pb.RenewLockRequest, *, timeout: Duration | None = None) -> pb.RenewLockResponse:
        """Extends the lease on a lock; see :meth:`claim`."""
        return cast("pb.RenewLockResponse", waiting.run(self._core.call("RenewLock", message, timeout)))

    def release_lock(
        self, message: pb.ReleaseLockRequest, *, timeout: Duration | None = None
    ) -> pb.ReleaseLockResponse:
        """Releases a lock; see :meth:`claim`."""
        return cast("pb.ReleaseLockResponse", waiting.run(self._core.call("ReleaseLock", message, timeout)))

    def close(self, timeout: Duration | None = None) -> None:
        """Stops all renewals, and closes the connection. A later call reconnects.

        Waits up to ``timeout`` seconds for background calls: by default two, or ten if a result is not stored yet.
        Each held claim and lock gets the ``lost`` signal, and is left to expire unless its holder ends it.
        """
        self._core.close(timeout)

    def __enter__(self) -> Claimlock:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()


class Claim(BaseClaim):
    """A held claim, renewed in the background until it is completed or abandoned.

    Leaving its ``with`` block abandons it, with effect NONE if the block raised :class:`NoEffect`, otherwise UNKNOWN.
    A dropped handle is left to expire. After :meth:`complete` has been called, both instead keep trying
    to store the result in the background.
    """

    @cached_property
    def lost(self) -> LossSignal:
        """Set while the claim is considered lost.

        A NOT_RENEWED claim can recover unless it was taken over. :meth:`complete` gives the definitive result.
        """
        return LossSignal(self._claim.loss)

    def once[Tx, T](self, tx: Tx, name: str, work: Callable[[Tx], T], *, idle_timeout: Duration | None = None) -> T:
        """Commits the writes of ``work(tx)`` at most once per key and name. Every attempt gets the same result.

        ``tx`` is an open PostgreSQL transaction: a psycopg or asyncpg connection, a SQLAlchemy session or connection,
        Django's ``connection``, or an :class:`Executor`. Commit it after this call returns, and roll it back after an
        exception.

        The result is stored unencrypted and is limited to 64 KiB, so return an ID.

        PostgreSQL ends the transaction if it is idle for ``idle_timeout``. The default is the database's own setting
        if it is under a day, and otherwise twice the lease and at least 60 s.

        Raises:
            InFlight: another attempt's transaction is in this step.
            Mismatch: the key was used for a different request.
            LeaseLost: the claim may no longer be held, so the work did not run.
            UsageError: the schema is missing, ``tx`` is not a transaction, this attempt has already used the name, or
                the result cannot be stored.
        """
        step = steps.Step(self._ref, name, is_async=False)
        return cast(T, block(step.once(tx, work, idle_timeout)))

    def call_once[T](
        self,
        db: object,
        name: str,
        *,
        run: Callable[[str], T],
        recover: Callable[[str], T | NotFound],
        resend_within: Duration | None = None,
        rerun_after: Duration | None = None,
        starvation_timeout: Duration | None = None,
    ) -> T:
        """Starts the external call ``run(reference)`` at most once per key and name, and records its result.

        If an earlier attempt left no result, calls ``recover(reference)`` instead, which returns the provider's result
        or :data:`NOT_FOUND`. ``run`` returns a definite decline as a result, and raises :class:`NoEffect` only if it
        sent nothing. ``db`` is a small pool or SQLAlchemy engine of its own, or an autocommit connection, for the
        primary.

        If the pool makes no progress for ``starvation_timeout`` before the call, raises the pool's own timeout error.
        The default is the pool's time limit, or 10 s if it has none.

        ``resend_within`` states that ``run`` sends the reference as an idempotency key, which the provider keeps for
        twice that time. Within it, a call that is not found is sent again at once.

        Instead, with ``rerun_after`` (at least the lease), a call that is still not found after that time runs again.
        It then happens twice if the first was only delayed.

        Raises:
            CallPending: the call may have happened. The claim cannot be completed, even if you catch this.
            UsageError: the schema is missing, ``db`` is in a transaction, this attempt has already used the name, or
                the result cannot be stored. In the last case the call has happened.
            InFlight, Mismatch, LeaseLost: as :meth:`once`.
        """
        step = CallStep(self._ref, name, is_async=False)
        return cast(T, block(step.call_once(db, run, recover, resend_within, rerun_after, starvation_timeout)))

    def save_checkpoint(self, data: bytes) -> None:
        """Saves up to 64 KiB of progress for the next attempt.

        Raises:
            LeaseLost: the claim is no longer held.
            CallFailed: the call timed out or was rejected.
        """
        waiting.run(self._claim.save_checkpoint(data))

    def complete(
        self,
        response: Response | None = None,
        *,
        retention: Duration | None = None,
        response_retention: Duration | None = None,
    ) -> None:
        """Completes the claim and stores the response, if any.

        The key expires ``retention`` seconds from now, and the response ``response_retention`` seconds from now.
        If the outcome of a :meth:`once` or :meth:`call_once` is unknown, abandons the claim and raises its error.

        Raises:
            LeaseLost: the claim is no longer held, and nothing was stored.
            CallFailed: the call timed out or was rejected. The claim is still held, so you can complete it again or
                abandon it. Otherwise, completion is retried in the background for ten minutes after the block exits.
        """
        waiting.run(self._claim.complete(response, retention, response_retention))

    def abandon(self, effect: Effect = Effect.UNKNOWN, *, reason: str = "", keep_checkpoint: bool = False) -> None:
        """Abandons the claim. With ``Effect.NONE``, the next attempt may run the work.

        Raises:
            LeaseLost: the claim was no longer held.
            CallFailed: the call timed out or was rejected.
        """
        waiting.run(self._claim.abandon(effect, reason, keep_checkpoint))

    def _abandon_unless_done(self, effect: Effect, reason: str) -> None:
        """Abandons the claim, unless it is settled or its work is done."""
        waiting.run(self._claim.end(effect, reason))

    def __enter__(self) -> Claim:
        self._claim.is_running = True
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> Literal[False]:
        run_cleanup(self._claim.cleanup(error))
        return False


class _Locks(BaseLocks):
    """What a lock and a group share."""

    @cached_property
    def lost(self) -> LossSignal:
        """Set when a lock is lost, or its lease expires on the local clock. The rest of a group is left to expire."""
        return LossSignal(self._lock.loss, self._ref)

    def fence(self, tx: object, *, idle_timeout: Duration | None = None) -> None:
        """Rejects a stale holder's transaction. Call it first in each transaction that the lock protects.

        ``tx`` and ``idle_timeout`` are as for :meth:`Claim.once`. If another fenced transaction stays open for 1 s,
        the driver raises its lock timeout error.

        Raises:
            LeaseLost: the lock is lost, or a later holder has used ``fence``. The transaction is aborted.
            UsageError: the schema is missing, ``tx`` is not a transaction, or the lock is SHARED.
        """
        block(steps.fence(self._lock, tx, idle_timeout, is_async=False))

    def __enter__(self) -> Self:
        transaction.refuse_lock(lambda: run_cleanup(self._lock.cleanup()))
        self._lock.is_running = True
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> Literal[False]:
        lost = run_cleanup(self._lock.cleanup())
        if error is None and lost is not None:
            raise lost
        return False


class HeldLock(_Locks, BaseLock):
    """A held lock. Unless it has ``renew=False``, it is renewed in the background until it is released.

    Leaving its ``with`` block releases it, or raises :class:`LeaseLost` if it was lost and the block did not raise.
    A dropped handle is left to expire, and logs an error unless it has ``renew=False``.
    """

    def renew(self, lease: Duration | None = None) -> float:
        """Extends the lease to at least ``lease`` from now, by default the original one. Returns the seconds left.

        Raises:
            LeaseLost: the lock is lost, released or handed over, or it expired during the call.
            CallFailed: the call failed. The lock stays valid until its lease expires.
        """
        return waiting.run(self._lock.renew(lease))

    def release(self) -> float:
        """Releases the lock. Returns the seconds for which it stays unavailable because of ``hold_at_least``.

        Raises:
            LeaseLost: the lock was no longer held. A lost fixed lock is not released, so its lock delay applies.
            CallFailed: the call failed. The lock may stay held until its lease expires.
        """
        return waiting.run(self._lock.release())


class Term:
    """One period of leadership, from :meth:`Claimlock.current_term`."""

    def __init__(self, lock: LockCore) -> None:
        self._lock = lock

    def fence(self, tx: object, *, idle_timeout: Duration | None = None) -> None:
        """Rejects a former leader's transaction; see :meth:`claimlock.HeldLock.fence`."""
        block(steps.fence(self._lock, tx, idle_timeout, is_async=False))


class LockGroup(_Locks, BaseGroup):
    """Several held locks. A ``with`` block behaves as for :class:`HeldLock`."""

    def renew(self, lease: Duration | None = None) -> None:
        """Extends the lease of every lock; see :meth:`HeldLock.renew`."""
        waiting.run(self._lock.renew(lease))

    def release(self) -> None:
        """Releases all locks. A lost group releases none, and raises :class:`LeaseLost`."""
        waiting.run(self._lock.release())
