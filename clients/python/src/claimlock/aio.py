"""The asyncio counterpart of :mod:`claimlock.client`.

I/O runs on a native thread, so leases are renewed while the application's event loop is busy, and several loops can
share a client. Cancelling a task cancels its call and rolls back any undelivered grant in the background.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Sequence
from functools import cached_property
from types import TracebackType
from typing import Any, Literal, Self, cast

from . import outcome
from ._base import BaseClaim, BaseClient, BaseGroup, BaseLock, BaseLocks
from ._core import election, group, waiting
from ._core.client import wait_cleanup
from ._core.effects import steps
from ._core.effects.call_step import CallStep
from ._core.handles import HandleRef
from ._core.held_lock import LockCore
from ._core.idempotency import idempotency
from ._core.lease.cancel_on_loss import CancelOnLoss
from ._core.util import deferred
from .errors import CallFailed, ErrorKind, LockHeld
from .request import Duration, Effect, LockMode, LockRequest, Mode, Request, Response
from .signals import AsyncLossSignal
from .steps import NotFound
lazy from .client import Claimlock
lazy from .v1 import coordination_pb2 as pb

__all__ = ["AsyncClaim", "AsyncClaimlock", "AsyncHeldLock", "AsyncLockGroup", "AsyncTerm", "LockContext"]


class AsyncClaimlock(BaseClient):
    """The asynchronous client, with the same settings and behaviour as :class:`claimlock.Claimlock`.

    ``async with AsyncClaimlock() as client:`` closes it on exit.

    Raises:
        BadSettings: the settings are invalid.
    """

    def as_sync(self) -> Claimlock:
        """Returns a synchronous client that shares this connection."""
        return Claimlock._of(self._core)

    async def begin(self, request: Request) -> outcome.Attempt[AsyncClaim]:
        """Requests a claim; see :meth:`claimlock.Claimlock.begin`."""
        return await self._begin([request], None)

    async def _begin(self, requests: Sequence[Request], legacy: Request | None) -> outcome.Attempt[AsyncClaim]:
        attempt = await waiting.wait(idempotency.begin(self._core, requests, legacy))
        return (
            outcome.Claimed(AsyncClaim(self._core, attempt.claim)) if isinstance(attempt, outcome.Claimed) else attempt
        )

    async def idempotent[T](
        self,
        request: Request,
        work: Callable[[AsyncClaim], Awaitable[T]],
        *,
        store_as: Callable[[T], object] | None = None,
        restore: Callable[[Any], T] | None = None,
    ) -> outcome.Done[T]:
        """Runs the work once per key, and replays its result; see :meth:`claimlock.Claimlock.idempotent`.

        Cancellation during the work abandons the claim with effect UNKNOWN. If the work has already finished, its
        result is stored in the background.
        """
        deferred.check_function(work, allow_async=True)
        return await self._finish(await self.begin(request), request, work, store_as, restore)

    async def _finish[T](
        self,
        attempt: outcome.Attempt[AsyncClaim],
        request: Request,
        work: Callable[[AsyncClaim], Awaitable[T]],
        store_as: Callable[[T], object] | None,
        restore: Callable[[Any], T] | None,
        decorated: Callable[..., object] | None = None,
    ) -> outcome.Done[T]:
        """Replays or runs the work. ``decorated`` is the user's function if ``work`` comes from a decorator."""
        if not isinstance(attempt, outcome.Claimed):
            return idempotency.replayed(attempt, request, restore)
        async with attempt.claim as claim:
            claim._claim.work.function = decorated
            with claim._claim.steps:
                value = await deferred.resolve(work(claim))
            if error := deferred.not_run(decorated or work, value):
                await claim.abandon(Effect.NONE, reason="the work did not run", keep_checkpoint=bool(claim.checkpoint))
                raise error
            claim._claim.mark_done()
            try:
                result = idempotency.Result(value, store_as, exact_types=decorated is not None)
            except Exception:
                # The work ran, so complete the claim even without a result.
                with idempotency.storing(claim, None):
                    await claim.complete()
                raise
            with idempotency.storing(claim, result.response):
                try:
                    await claim.complete(result.response, response_retention=request.response_retention)
                except CallFailed as failed:
                    if failed.kind is ErrorKind.INVALID:
                        # The result exceeds the server's limits. Complete without it.
                        await claim.complete()
                    raise
            return result.done()

    async def try_lock(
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
        cancel_on_loss: bool = True,
    ) -> AsyncHeldLock | None:
        """Acquires a lock, or returns ``None`` if it is held; see :meth:`claimlock.Claimlock.try_lock`."""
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
            return await self.acquire(lock, cancel_on_loss=cancel_on_loss)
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
        cancel_on_loss: bool = True,
    ) -> LockContext:
        """Acquires a lock, waiting in FIFO order; see :meth:`claimlock.Claimlock.lock`.

        Use ``lock = await client.lock("report", wait=5)`` or ``async with client.lock("report", wait=5) as lock:``.
        Losing the lock cancels the block and raises :class:`LeaseLost`. With ``cancel_on_loss=False``, the block
        finishes first.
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
            standby=standby,
        )
        return self.acquire(lock, wait=wait, cancel_on_loss=cancel_on_loss)

    def acquire(self, lock: LockRequest, *, wait: Duration | None = 0.0, cancel_on_loss: bool = True) -> LockContext:
        """Like :meth:`lock`, but takes a :class:`LockRequest` and does not wait by default."""

        async def held() -> AsyncHeldLock:
            ref = await waiting.wait(self._core.acquire(lock, wait))
            return AsyncHeldLock(ref, cancel_on_loss)

        return LockContext(held)

    def adopt_lock(
        self,
        ticket: str,
        *,
        holder: str | None = None,
        lease: Duration | None = None,
        renew: bool = False,
        cancel_on_loss: bool = True,
    ) -> LockContext:
        """Takes over a lock with ``await`` or ``async with``; see :meth:`claimlock.Claimlock.adopt_lock`."""

        async def held() -> AsyncHeldLock:
            return AsyncHeldLock(await waiting.wait(self._core.adopt(ticket, holder, lease, renew)), cancel_on_loss)

        return LockContext(held)

    def lock_all(
        self, resources: group.Resources, *, wait: Duration | None = None, cancel_on_loss: bool = True, **options: Any
    ) -> _Acquisition[AsyncLockGroup]:
        """Acquires several locks with ``await`` or ``async with``; see :meth:`claimlock.Claimlock.lock_all`."""

        async def held() -> AsyncLockGroup:
            locks = await waiting.wait(group.acquire(self._core, resources, options, wait))
            return AsyncLockGroup(locks, cancel_on_loss)

        return _Acquisition(held)

    async def lead[T](
        self,
        name: str,
        work: Callable[[int], Awaitable[T]],
        *,
        holder: str | None = None,
        lease: Duration = 15.0,
        lock_delay: Duration | None = None,
        end_on_close: bool = False,
        grace: Duration = 30.0,
        on_error: election.ErrorCallback | None = None,
    ) -> T:
        """Like :meth:`claimlock.Claimlock.lead`, but task cancellation replaces ``cancelled`` and ``stop``."""
        deferred.check_function(work, allow_async=True)
        lock = LockRequest(name, holder=holder, lease=lease, lock_delay=lock_delay, end_on_close=end_on_close)
        return cast(T, await election.Campaign(self._core, lock, grace, on_error, None).lead_async(work))

    def current_term(self) -> AsyncTerm:
        """Returns the term of the :meth:`lead` work that calls it. Raises :class:`UsageError` elsewhere."""
        return AsyncTerm(election.current_lock())

    async def leader(self, name: str) -> outcome.Leader | None:
        """Returns the current leader, or ``None`` for a vacancy. An outage raises :class:`CallFailed`."""
        return await waiting.wait(election.leader(self._core, name))

    async def observe(
        self, name: str, *, on_error: election.ErrorCallback | None = None
    ) -> AsyncIterator[outcome.Leader | None]:
        """Yields :meth:`leader` and then each change; see :meth:`claimlock.Claimlock.observe`."""
        observer = election.Observer(self._core, name, on_error, None)
        while True:
            yield await observer.wait(observer.next_state)

    async def claim(self, message: pb.ClaimRequest, *, timeout: Duration | None = None) -> pb.ClaimResponse:
        """Makes a raw Claim call with the usual deadline and retries; see :meth:`claimlock.Claimlock.claim`."""
        return cast("pb.ClaimResponse", await waiting.wait(self._core.call("Claim", message, timeout)))

    async def renew_claim(
        self, message: pb.RenewClaimRequest, *, timeout: Duration | None = None
    ) -> pb.RenewClaimResponse:
        """Extends the lease on a claim; see :meth:`claim`."""
        return cast("pb.RenewClaimResponse", await waiting.wait(self._core.call("RenewClaim", message, timeout)))

    async def complete(self, message: pb.CompleteRequest, *, timeout: Duration | None = None) -> pb.CompleteResponse:
        """Stores the result of the work; see :meth:`claim`."""
        return cast("pb.CompleteResponse", await waiting.wait(self._core.call("Complete", message, timeout)))

    async def abandon(self, message: pb.AbandonRequest, *, timeout: Duration | None = None) -> pb.AbandonResponse:
        """Abandons a claim; see :meth:`claim`."""
        return cast("pb.AbandonResponse", await waiting.wait(self._core.call("Abandon", message, timeout)))

    async def acquire_lock(
        self, message: pb.AcquireLockRequest, *, timeout: Duration | None = None
    ) -> pb.AcquireLockResponse:
        """Acquires a lock; see :meth:`claim`."""
        return cast("pb.AcquireLockResponse", await waiting.wait(self._core.call("AcquireLock", message, timeout)))

    async def renew_lock(
        self, message: pb.RenewLockRequest, *, timeout: Duration | None = None
    ) -> pb.RenewLockResponse:
        """Extends the lease on a lock; see :meth:`claim`."""
        return cast("pb.RenewLockResponse", await waiting.wait(self._core.call("RenewLock", message, timeout)))

    async def release_lock(
        self, message: pb.ReleaseLockRequest, *, timeout: Duration | None = None
    ) -> pb.ReleaseLockResponse:
        """Releases a lock; see :meth:`claim`."""
        return cast("pb.ReleaseLockResponse", await waiting.wait(self._core.call("ReleaseLock", message, timeout)))

    async def close(self, timeout: Duration | None = None) -> None:
        """Stops all renewals, and closes the connection; see :meth:`claimlock.Claimlock.close`."""
        await self._core.close_async(timeout)

    async def __aenter__(self) -> AsyncClaimlock:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()


class AsyncClaim(BaseClaim):
    """A held claim. The asynchronous counterpart of :class:`claimlock.Claim`."""

    @cached_property
    def lost(self) -> AsyncLossSignal:
        """Set while the claim is considered lost.

        A NOT_RENEWED claim can recover unless it was taken over. :meth:`complete` gives the definitive result.
        """
        return AsyncLossSignal(self._claim.loss)

    async def once[Tx, T](
        self, tx: Tx, name: str, work: Callable[[Tx], Awaitable[T]], *, idle_timeout: Duration | None = None
    ) -> T:
        """Commits the writes of ``work(tx)`` at most once; see :meth:`claimlock.Claim.once`."""
        step = steps.Step(self._ref, name, is_async=True)
        return cast(T, await step.once(tx, work, idle_timeout))

    async def call_once[T](
        self,
        db: object,
        name: str,
        *,
        run: Callable[[str], Awaitable[T]],
        recover: Callable[[str], Awaitable[T | NotFound]],
        resend_within: Duration | None = None,
        rerun_after: Duration | None = None,
        starvation_timeout: Duration | None = None,
    ) -> T:
        """Starts an external call at most once; see :meth:`claimlock.Claim.call_once`."""
        step = CallStep(self._ref, name, is_async=True)
        return cast(T, await step.call_once(db, run, recover, resend_within, rerun_after, starvation_timeout))

    async def save_checkpoint(self, data: bytes) -> None:
        """Saves progress for the next attempt; see :meth:`claimlock.Claim.save_checkpoint`."""
        await waiting.wait(self._claim.save_checkpoint(data))

    async def complete(
        self,
        response: Response | None = None,
        *,
        retention: Duration | None = None,
        response_retention: Duration | None = None,
    ) -> None:
        """Stores the result of the work; see :meth:`claimlock.Claim.complete`."""
        await waiting.wait(self._claim.complete(response, retention, response_retention))

    async def abandon(
        self, effect: Effect = Effect.UNKNOWN, *, reason: str = "", keep_checkpoint: bool = False
    ) -> None:
        """Abandons the claim; see :meth:`claimlock.Claim.abandon`."""
        await waiting.wait(self._claim.abandon(effect, reason, keep_checkpoint))

    async def __aenter__(self) -> AsyncClaim:
        self._claim.is_running = True
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> Literal[False]:
        await wait_cleanup(self._claim.cleanup(error))
        return False


class _AsyncLocks(BaseLocks):
    """What a lock and a group share."""

    def __init__(self, ref: HandleRef[LockCore], cancel_on_loss: bool = True) -> None:
        super().__init__(ref)
        self._canceller = CancelOnLoss(self._lock.loss) if cancel_on_loss else None

    @cached_property
    def lost(self) -> AsyncLossSignal:
        """Set when a lock is lost, or its lease expires on the local clock. The rest of a group is left to expire."""
        return AsyncLossSignal(self._lock.loss, self._ref)

    async def fence(self, tx: object, *, idle_timeout: Duration | None = None) -> None:
        """Rejects a stale holder's transaction; see :meth:`claimlock.HeldLock.fence`."""
        await steps.fence(self._lock, tx, idle_timeout, is_async=True)

    async def __aenter__(self) -> Self:
        self._lock.is_running = True
        if self._canceller:
            self._canceller.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> Literal[False]:
        was_cancelled_here = self._canceller.stop(error) if self._canceller else False
        lost = await wait_cleanup(self._lock.cleanup())
        if was_cancelled_here:
            lost = lost or self._lock.loss.error(self._lock.what)
        if (was_cancelled_here or error is None) and lost is not None:
            raise lost from None
        return False


class AsyncHeldLock(_AsyncLocks, BaseLock):
    """A held lock. The asynchronous counterpart of :class:`claimlock.HeldLock`.

    ``async with`` releases it on exit. Losing the lock cancels the block, which raises :class:`LeaseLost` instead of
    ``CancelledError``. With ``cancel_on_loss=False``, the block finishes first, and its own exception takes precedence.
    """

    async def renew(self, lease: Duration | None = None) -> float:
        """Extends the lease and returns the seconds left; see :meth:`claimlock.HeldLock.renew`."""
        return await waiting.wait(self._lock.renew(lease))

    async def release(self) -> float:
        """Releases the lock and returns the remaining ``hold_at_least``; see :meth:`claimlock.HeldLock.release`."""
        return await waiting.wait(self._lock.release())


class AsyncTerm:
    """One period of leadership, from :meth:`AsyncClaimlock.current_term`."""

    def __init__(self, lock: LockCore) -> None:
        self._lock = lock

    async def fence(self, tx: object, *, idle_timeout: Duration | None = None) -> None:
        """Rejects a former leader's transaction; see :meth:`claimlock.HeldLock.fence`."""
        await steps.fence(self._lock, tx, idle_timeout, is_async=True)


class AsyncLockGroup(_AsyncLocks, BaseGroup):
    """Several held locks. An ``async with`` block behaves as for :class:`AsyncHeldLock`."""

    async def renew(self, lease: Duration | None = None) -> None:
        """Extends the lease of every lock; see :meth:`claimlock.HeldLock.renew`."""
        await waiting.wait(self._lock.renew(lease))

    async def release(self) -> None:
        """Releases all locks. A lost group releases none, and raises :class:`LeaseLost`."""
        await waiting.wait(self._lock.release())


class _Acquisition[H: (AsyncHeldLock, AsyncLockGroup)]:
    """A pending lock acquisition. Await it, or use it with ``async with``."""

    def __init__(self, acquire: Callable[[], Awaitable[H]]) -> None:
        self._acquire: Callable[[], Awaitable[H]] = acquire
        self._held: H | None = None

    def __await__(self) -> Generator[object, None, H]:
        return self._acquire().__await__()

    async def __aenter__(self) -> H:
        self._held = await self._acquire()
        return await self._held.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> Literal[False]:
        assert self._held is not None, "__aexit__ called before __aenter__"
        return await self._held.__aexit__(kind, error, traceback)


class LockContext(_Acquisition[AsyncHeldLock]):
    """A pending acquisition of one lock. Await it, or use it with ``async with``."""
