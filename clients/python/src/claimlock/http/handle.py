"""The claim of a request, as the application finds it."""

from __future__ import annotations

from typing import Any

from ..aio import AsyncClaim
from ..client import Claim
from ..signals import AsyncLossSignal, LossSignal
from .guard import Execution


class _Shared:
    def __init__(self, execution: Execution[Any, Any]) -> None:
        self._execution = execution
        self._claim: Claim | AsyncClaim = execution.claim

    @property
    def key(self) -> str:
        """The idempotency key, without quotes."""
        return self._claim.key

    @property
    def attempt(self) -> int:
        """1 for the first try of the request."""
        return self._claim.attempt

    @property
    def taken_over(self) -> bool:
        """Whether an earlier try may have had an effect: look before you do it again."""
        return self._claim.taken_over

    @property
    def fencing_token(self) -> int:
        """Higher than that of every earlier try. Hand it to whatever the work changes, and have that refuse a smaller
        one."""
        return self._claim.fencing_token

    @property
    def checkpoint(self) -> bytes:
        """What an earlier try saved; empty if nothing."""
        return self._claim.checkpoint

    def downstream_key(self, name: str) -> str:
        """A key that is the same over all tries, to hand to a service that the work calls, such as a payment
        provider."""
        self._execution.claim_used = True
        return self._claim.downstream_key(name)

    def no_effect(self) -> None:
        """Says that the request changed nothing, so that the next try may do it, should its response not be stored: as
        ``NoEffect`` does where it is raised, for errors that the application makes responses of by itself."""
        self._execution.changed_nothing = True


class Handle(_Shared):
    """The claim of a request that is being done."""

    @property
    def lost(self) -> LossSignal:
        """Set while the claim counts as lost: stop what cannot be undone."""
        return self._face().lost

    def save_checkpoint(self, data: bytes) -> None:
        """Saves how far the work has come, for the next try should this one fall silent. At most 64 KiB."""
        self._execution.claim_used = True
        self._face().save_checkpoint(data)

    def as_async(self) -> AsyncHandle:
        """The same, for code that awaits."""
        return AsyncHandle(self._execution)

    def _face(self) -> Claim:
        claim = self._claim
        return claim if isinstance(claim, Claim) else Claim(claim._core, claim._grip)


class AsyncHandle(_Shared):
    """The claim of a request that is being done."""

    @property
    def lost(self) -> AsyncLossSignal:
        """Set while the claim counts as lost: ``await handle.lost``."""
        return self._face().lost

    async def save_checkpoint(self, data: bytes) -> None:
        """Saves how far the work has come, for the next try should this one fall silent. At most 64 KiB."""
        self._execution.claim_used = True
        await self._face().save_checkpoint(data)

    def as_sync(self) -> Handle:
        """The same, for code that runs on a thread, such as an endpoint by plain ``def``."""
        return Handle(self._execution)

    def _face(self) -> AsyncClaim:
        claim = self._claim
        return claim if isinstance(claim, AsyncClaim) else AsyncClaim(claim._core, claim._grip)
