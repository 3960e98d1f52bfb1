"""Gives the middleware one interface to the synchronous and asynchronous clients."""

import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable

from .._core import waiting
from .._core.client import Core, sheds_at_once
from ..aio import AsyncClaim, AsyncClaimlock
from ..client import Claim, Claimlock
from ..errors import LeaseLost, Loss
from ..functions import default_async_client, default_client
from ..outcome import Attempt
from ..request import Duration, Effect, Request, Response

_log = logging.getLogger("claimlock.http")


class ClientAdapter[C: Claim | AsyncClaim](ABC):
    """The client calls that the middleware uses. The blocking adapter never suspends, so ``run`` can drive it."""

    @abstractmethod
    def core(self) -> Core | None:
        """The client's core."""

    @abstractmethod
    async def wait[T](self, work: waiting.Work[T]) -> T:
        """Runs one of the core's coroutines."""

    @abstractmethod
    async def _begin(self, request: Request) -> Attempt[C]: ...

    async def begin(self, request: Request) -> Attempt[C]:
        """Requests a claim."""
        with sheds_at_once.set(True):
            return await self._begin(request)

    async def complete(self, claim: C, response: Response | None, response_retention: Duration | None) -> Loss | None:
        """Completes the claim. Returns the loss if it is no longer held."""
        try:
            await self.wait(claim._claim.complete(response, None, response_retention))
        except LeaseLost as lost:
            return lost.loss
        return None

    async def abandon(self, claim: C, effect: Effect, reason: str) -> None:
        """Abandons the claim."""
        try:
            await self.wait(claim._claim.abandon(effect, reason))
        except LeaseLost as lost:
            _log.info("abandoned a claim that was lost: %s", lost)


class AsyncAdapter(ClientAdapter[AsyncClaim]):
    """Awaits the asynchronous client."""

    def __init__(self, client: AsyncClaimlock | Claimlock | None) -> None:
        self._client = client.as_async() if isinstance(client, Claimlock) else client

    def core(self) -> Core | None:
        return getattr(self._client or default_async_client(), "_core", None)

    async def wait[T](self, work: waiting.Work[T]) -> T:
        return await waiting.wait(work)

    async def _begin(self, request: Request) -> Attempt[AsyncClaim]:
        return await (self._client or default_async_client()).begin(request)


class BlockingAdapter(ClientAdapter[Claim]):
    """Calls the synchronous client."""

    def __init__(self, client: AsyncClaimlock | Claimlock | None) -> None:
        self._client = client.as_sync() if isinstance(client, AsyncClaimlock) else client

    def core(self) -> Core | None:
        return getattr(self._client or default_client(), "_core", None)

    async def wait[T](self, work: waiting.Work[T]) -> T:
        return waiting.run(work)

    async def _begin(self, request: Request) -> Attempt[Claim]:
        return (self._client or default_client()).begin(request)


def run[T](work: Awaitable[T]) -> T:
    """Runs a coroutine that never suspends, without an event loop."""
    steps = work.__await__()
    try:
        next(steps)
    except StopIteration as done:
        result: T = done.value
        return result
    finally:
        steps.close()
    raise RuntimeError("synchronous middleware cannot await an async callback: use a regular function")
