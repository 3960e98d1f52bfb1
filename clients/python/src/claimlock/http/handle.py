"""The handler's interface to its request's claim."""

from collections.abc import Awaitable, Callable
from typing import Any

from .._base import BaseAttempt
from ..aio import AsyncClaim
from ..client import Claim
from ..request import Duration
from ..signals import AsyncLossSignal, LossSignal
from ..steps import NotFound
from .guard import Execution


class _BaseHandle(BaseAttempt):
    def __init__(self, execution: Execution[Any, Any]) -> None:
        self._execution = execution
        self._given: Claim | AsyncClaim = execution.claim
        self._claim = self._given._claim

    def downstream_key(self, name: str) -> str:
        """Derives a key that is the same on every attempt, for a downstream service such as a payment provider.

        It differs between an unset tenant and ``default``, although the claim is the same. Prefer :meth:`reference`.
        """
        return self._use().downstream_key(name)

    def reference(self, name: str) -> str:
        """Derives the ID to send to a provider: 32 hexadecimal digits that are the same on every attempt."""
        return self._use().reference(name)

    def no_effect(self) -> None:
        """Declares that the request had no side effects, so a retry may run if the response is not stored.

        Use it instead of raising ``NoEffect`` when the handler builds its own error response, or in middleware that
        rolls back the work of a handler that has returned.
        """
        self._execution.changed_nothing = True
        # An error that replaces a rolled-back success is not a timeout. A handler that succeeds later sets this again.
        self._execution.handlers.has_succeeded = False

    def _use(self) -> Claim | AsyncClaim:
        self._execution.claim_used = True
        return self._given


class Handle(_BaseHandle):
    """The claim of a running request."""

    @property
    def lost(self) -> LossSignal:
        """Set while the claim is considered lost. Check it before irreversible steps."""
        return self._typed_claim().lost

    def save_checkpoint(self, data: bytes) -> None:
        """Saves up to 64 KiB of progress for the next attempt."""
        self._execution.claim_used = True
        self._typed_claim().save_checkpoint(data)

    def once[Tx, T](self, tx: Tx, name: str, work: Callable[[Tx], T], *, idle_timeout: Duration | None = None) -> T:
        """Commits the writes of ``work(tx)`` at most once; see :meth:`claimlock.Claim.once`."""
        self._execution.claim_used = True
        return self._typed_claim().once(tx, name, work, idle_timeout=idle_timeout)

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
        """Starts an external call at most once; see :meth:`claimlock.Claim.call_once`."""
        self._execution.claim_used = True
        return self._typed_claim().call_once(
            db,
            name,
            run=run,
            recover=recover,
            resend_within=resend_within,
            rerun_after=rerun_after,
            starvation_timeout=starvation_timeout,
        )

    def as_async(self) -> AsyncHandle:
        """Returns an asynchronous handle for the same claim."""
        return AsyncHandle(self._execution)

    def _typed_claim(self) -> Claim:
        claim = self._given
        return claim if isinstance(claim, Claim) else Claim(claim._core, claim._ref)


class AsyncHandle(_BaseHandle):
    """The claim of a running request."""

    @property
    def lost(self) -> AsyncLossSignal:
        """Set while the claim is considered lost: ``await handle.lost``."""
        return self._typed_claim().lost

    async def save_checkpoint(self, data: bytes) -> None:
        """Saves up to 64 KiB of progress for the next attempt."""
        self._execution.claim_used = True
        await self._typed_claim().save_checkpoint(data)

    async def once[Tx, T](
        self, tx: Tx, name: str, work: Callable[[Tx], Awaitable[T]], *, idle_timeout: Duration | None = None
    ) -> T:
        """Commits the writes of ``work(tx)`` at most once; see :meth:`claimlock.Claim.once`."""
        self._execution.claim_used = True
        return await self._typed_claim().once(tx, name, work, idle_timeout=idle_timeout)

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
        self._execution.claim_used = True
        return await self._typed_claim().call_once(
            db,
            name,
            run=run,
            recover=recover,
            resend_within=resend_within,
            rerun_after=rerun_after,
            starvation_timeout=starvation_timeout,
        )

    def as_sync(self) -> Handle:
        """Returns a blocking handle for code on a thread, such as a plain ``def`` endpoint."""
        return Handle(self._execution)

    def _typed_claim(self) -> AsyncClaim:
        claim = self._given
        return claim if isinstance(claim, AsyncClaim) else AsyncClaim(claim._core, claim._ref)
