"""The asynchronous client, the twin of :mod:`claimlock.client`.

Both wait for one core, which runs on a thread of its own: so leases are renewed while the application's event loop is
busy, and a client may be used from any number of loops. A call whose task is cancelled is broken off, and what it was
granted unheard is given back in the background.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, TypeVar

from . import outcome
from ._core import deferred, idempotency
from ._core.cancel_on_loss import Guarding
from ._core.client import Core
from ._core.handles import ClaimCore, Grip, LockCore
from .errors import CallFailed, ErrorKind, LockHeld
from .request import Duration, Effect, LockMode, LockRequest, Request, Response
from .settings import Settings
from .signals import AsyncLossSignal
from .v1 import coordination_pb2 as pb

if TYPE_CHECKING:
    from .client import Claimlock

__all__ = ["AsyncClaim", "AsyncClaimlock", "AsyncHeldLock", "LockContext"]

T = TypeVar("T")


class AsyncClaimlock:
    """Asks the service. The asynchronous twin of :class:`claimlock.Claimlock`, with the same settings and rules.

    ``async with AsyncClaimlock() as client:`` closes it at the end.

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
    def from_settings(cls, settings: Settings) -> AsyncClaimlock:
        """With these settings, whatever the environment says."""
        return cls._of(Core(settings))

    @classmethod
    def _of(cls, core: Core) -> AsyncClaimlock:
        client = cls.__new__(cls)
        client._core = core
        return client

    @property
    def settings(self) -> Settings:
        """What it was made with."""
        return self._core.settings

    def as_sync(self) -> Claimlock:
        """The synchronous twin, on the same connection."""
        from .client import Claimlock

        return Claimlock._of(self._core)

    async def begin(self, request: Request) -> outcome.Attempt[AsyncClaim]:
        """Asks for a claim; see :meth:`claimlock.Claimlock.begin`."""
        return await self._begin([request], None)

    async def _begin(self, requests: Sequence[Request], legacy: Request | None) -> outcome.Attempt[AsyncClaim]:
        answer = await self._core.wait(lambda: idempotency.begin(self._core, requests, legacy))
        return outcome.Claimed(AsyncClaim(self._core, answer.claim)) if isinstance(answer, outcome.Claimed) else answer

    async def idempotent(
        self,
        request: Request,
        work: Callable[[AsyncClaim], Awaitable[T]],
        *,
        store_as: Callable[[T], object] | None = None,
        restore: Callable[[Any], T] | None = None,
    ) -> outcome.Done[T]:
        """Does the work unless it has been done, and remembers its result; see :meth:`claimlock.Claimlock.idempotent`.

        Work that is cancelled abandons its claim, with effect UNKNOWN. Once it is done, its result is stored in the
        background.
        """
        deferred.check_function(work, allow_async=True)
        return await self._finish(await self.begin(request), request, work, store_as, restore)

    async def _finish(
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
            value = await deferred.resolve(work(claim))
            if error := deferred.not_run(decorated or work, value):
                await claim.abandon(Effect.NONE, reason="the work did not run", keep_checkpoint=bool(claim.checkpoint))
                raise error
            claim._claim.mark_done()
            try:
                result = idempotency.Result(value, store_as, exact_types=decorated is not None)
            except Exception:
                # It is done, which is remembered whatever becomes of its result.
                with idempotency.storing(claim, None):
                    await claim.complete()
                raise
            with idempotency.storing(claim, result.response):
                try:
                    await claim.complete(result.response, response_retention=request.response_retention)
                except CallFailed as failed:
                    if failed.kind is ErrorKind.INVALID:
                        # Over the service's limits: likewise.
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
        mode: LockMode = LockMode.EXCLUSIVE,
        max_holders: int = 0,
        hold_at_least: Duration | None = None,
        lock_delay: Duration | None = None,
        end_on_close: bool = False,
        tenant: str = "",
        cancel_on_loss: bool = True,
    ) -> AsyncHeldLock | None:
        """Acquires a lock if nobody holds it: ``None`` if somebody does; see :meth:`claimlock.Claimlock.try_lock`."""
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
            return await self.acquire(lock, cancel_on_loss=cancel_on_loss)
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
        cancel_on_loss: bool = True,
    ) -> LockContext:
        """Acquires a lock, waiting in turn; see :meth:`claimlock.Claimlock.lock`.

        Both ``lock = await client.lock("report", wait=5)`` and ``async with client.lock("report", wait=5) as lock:``.
        With ``cancel_on_loss`` the block of the latter is cancelled where the lock is lost, and raises
        :class:`LeaseLost`; without, it goes on, and raises at its end.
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
        return self.acquire(lock, wait=wait, cancel_on_loss=cancel_on_loss)

    def acquire(self, lock: LockRequest, *, wait: Duration | None = 0.0, cancel_on_loss: bool = True) -> LockContext:
        """The same by a :class:`LockRequest`; without a wait it is answered at once."""

        async def held() -> AsyncHeldLock:
            grip = await self._core.wait(lambda: self._core.acquire(lock, wait))
            return AsyncHeldLock(self._core, grip, cancel_on_loss)

        return LockContext(held)

    async def claim(self, message: pb.ClaimRequest, *, timeout: Duration | None = None) -> pb.ClaimResponse:
        """The call as it is, with the deadline and the retries that every call has; see
        :meth:`claimlock.Claimlock.claim`."""
        return await self._core.wait(lambda: self._core.call("Claim", message, pb.ClaimResponse, timeout))

    async def renew_claim(
        self, message: pb.RenewClaimRequest, *, timeout: Duration | None = None
    ) -> pb.RenewClaimResponse:
        """Extends the lease on a claim; see :meth:`claim`."""
        return await self._core.wait(lambda: self._core.call("RenewClaim", message, pb.RenewClaimResponse, timeout))

    async def complete(self, message: pb.CompleteRequest, *, timeout: Duration | None = None) -> pb.CompleteResponse:
        """Stores the result of the work; see :meth:`claim`."""
        return await self._core.wait(lambda: self._core.call("Complete", message, pb.CompleteResponse, timeout))

    async def abandon(self, message: pb.AbandonRequest, *, timeout: Duration | None = None) -> pb.AbandonResponse:
        """Gives a claim up; see :meth:`claim`."""
        return await self._core.wait(lambda: self._core.call("Abandon", message, pb.AbandonResponse, timeout))

    async def acquire_lock(
        self, message: pb.AcquireLockRequest, *, timeout: Duration | None = None
    ) -> pb.AcquireLockResponse:
        """Acquires a lock; see :meth:`claim`."""
        return await self._core.wait(lambda: self._core.call("AcquireLock", message, pb.AcquireLockResponse, timeout))

    async def renew_lock(
        self, message: pb.RenewLockRequest, *, timeout: Duration | None = None
    ) -> pb.RenewLockResponse:
        """Extends the lease on a lock; see :meth:`claim`."""
        return await self._core.wait(lambda: self._core.call("RenewLock", message, pb.RenewLockResponse, timeout))

    async def release_lock(
        self, message: pb.ReleaseLockRequest, *, timeout: Duration | None = None
    ) -> pb.ReleaseLockResponse:
        """Releases a lock; see :meth:`claim`."""
        return await self._core.wait(lambda: self._core.call("ReleaseLock", message, pb.ReleaseLockResponse, timeout))

    async def close(self, timeout: Duration | None = None) -> None:
        """Waits for what is given back in the background; see :meth:`claimlock.Claimlock.close`."""
        await self._core.close_async(timeout)

    async def __aenter__(self) -> AsyncClaimlock:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"AsyncClaimlock({self.settings.endpoint!r}, tenant={self.settings.tenant!r})"


class AsyncClaim:
    """A claim that is held, and kept alive until it is settled. The twin of :class:`claimlock.Claim`."""

    def __init__(self, core: Core, grip: Grip[ClaimCore]) -> None:
        self._core = core
        self._grip = grip.taken()
        self._claim = grip.held
        self._lost = AsyncLossSignal(self._claim.loss)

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
    def lost(self) -> AsyncLossSignal:
        """Set while the claim counts as lost. After NOT_RENEWED it may come back, if nobody took it meanwhile:
        completing it tells."""
        return self._lost

    def raise_if_lost(self) -> None:
        """Raises:
        LeaseLost: where the claim counts as lost."""
        self._claim.raise_if_lost()

    def downstream_key(self, name: str) -> str:
        """A key that is the same over all attempts; see :meth:`claimlock.Claim.downstream_key`."""
        return self._claim.downstream_key(name)

    async def save_checkpoint(self, data: bytes) -> None:
        """Saves how far the work has come; see :meth:`claimlock.Claim.save_checkpoint`."""
        await self._core.wait(lambda: self._claim.save_checkpoint(data))

    async def complete(
        self,
        response: Response | None = None,
        *,
        retention: Duration | None = None,
        response_retention: Duration | None = None,
    ) -> None:
        """Stores the result of the work; see :meth:`claimlock.Claim.complete`."""
        await self._core.wait(lambda: self._claim.complete(response, retention, response_retention))

    async def abandon(
        self, effect: Effect = Effect.UNKNOWN, *, reason: str = "", keep_checkpoint: bool = False
    ) -> None:
        """Gives the claim up; see :meth:`claimlock.Claim.abandon`."""
        await self._core.wait(lambda: self._claim.abandon(effect, reason, keep_checkpoint))

    def leave(self) -> None:
        """Lets go of the claim without a word: it stands until its lease ends."""
        self._claim.leave()

    async def __aenter__(self) -> AsyncClaim:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> Literal[False]:
        await self._core.wait_quietly(self._claim.ending(error))
        return False


class AsyncHeldLock:
    """A lock that is held, and kept alive until it is released. The twin of :class:`claimlock.HeldLock`.

    ``async with`` releases it at the end of the block. With ``cancel_on_loss``, which is set unless said otherwise, the
    block is cancelled where the lock is lost, and :class:`LeaseLost` comes out of it in place of the cancellation;
    without, that is raised at the end of the block, unless the block raised something itself.
    """

    def __init__(self, core: Core, grip: Grip[LockCore], cancel_on_loss: bool = True) -> None:
        self._core = core
        self._grip = grip.taken()
        self._lock = grip.held
        self._lost = AsyncLossSignal(self._lock.loss)
        self._guarding = Guarding(self._lock.loss) if cancel_on_loss else None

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
    def lost(self) -> AsyncLossSignal:
        """Set when the lock is lost: by the service's word, or when its lease has ended on this process's clock."""
        return self._lost

    def raise_if_lost(self) -> None:
        """Raises:
        LeaseLost: where the lock is lost."""
        self._lock.raise_if_lost()

    async def release(self) -> float:
        """Releases it. Returns for how many seconds it stays taken because of ``hold_at_least``; see
        :meth:`claimlock.HeldLock.release`."""
        return await self._core.wait(self._lock.release)

    def leave(self) -> None:
        """Lets go of the lock without a word: it stands until its lease and its lock delay end."""
        self._lock.leave()

    async def __aenter__(self) -> AsyncHeldLock:
        if self._guarding:
            self._guarding.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> Literal[False]:
        was_cancelled_here = self._guarding.stop(error) if self._guarding else False
        lost = await self._core.wait_quietly(self._lock.ending())
        if (was_cancelled_here or error is None) and lost is not None:
            raise lost from None
        return False


class LockContext:
    """A lock that is being asked for: to be awaited, or entered by ``async with``."""

    def __init__(self, acquire: Callable[[], Awaitable[AsyncHeldLock]]) -> None:
        self._acquire = acquire
        self._held: AsyncHeldLock | None = None

    def __await__(self) -> Generator[object, None, AsyncHeldLock]:
        return self._acquire().__await__()

    async def __aenter__(self) -> AsyncHeldLock:
        self._held = await self._acquire()
        return await self._held.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> Literal[False]:
        assert self._held is not None, "it was entered"
        return await self._held.__aexit__(kind, error, traceback)
