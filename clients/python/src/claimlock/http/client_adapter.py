"""Gives the middleware one interface to the synchronous and asynchronous clients."""

import logging
from collections.abc import Awaitable
from typing import Protocol

from .._core import waiting
from .._core.client import Core, sheds_at_once
from ..aio import AsyncClaim, AsyncClaimlock
from ..client import Claim, Claimlock
from ..errors import LeaseLost, Loss
from ..functions import default_async_client, default_client
from ..outcome import Attempt
from ..request import Duration, Effect, Request, Response

_log = logging.getLogger("claimlock.http")


class ClientAdapter[C: Claim | AsyncClaim](Protocol):
    """The client calls that the middleware uses. The blocking adapter never suspends, so ``run`` can drive it."""

    def core(self) -> Core | None:
        """The client's core."""

    async def wait[T](self, work: waiting.Work[T]) -> T:
        """Runs one of the core's coroutines."""

    async def begin(self, request: Request) -> Attempt[C]:
        """Requests a claim."""

    async def complete(self, claim: C, response: Response | None, response_retention: Duration | None) -> Loss | None:
        """Completes the claim. Returns the loss if it is no longer held."""

    def complete_later(self, claim: C, response: Response | None, response_retention: Duration | None) -> None:
        """Retries completion in the background while renewing the claim."""

    async def abandon(self, claim: C, effect: Effect, reason: str) -> None:
        """Abandons the claim."""


class AsyncAdapter:
    """Awaits the asynchronous client."""

    def __init__(self, client: AsyncClaimlock | Claimlock | None) -> None:
        self._client = client.as_async() if isinstance(client, Claimlock) else client

    def core(self) -> Core | None:
        return getattr(self._client or default_async_client(), "_core", None)

    async def wait[T](self, work: waiting.Work[T]) -> T:
        return await waiting.wait(work)

    async def begin(self, request: Request) -> Attempt[AsyncClaim]:
        token = sheds_at_once.set(True)
        try:
            return await (self._client or default_async_client()).begin(request)
        finally:
            sheds_at_once.reset(token)

    async def complete(
        self, claim: AsyncClaim, response: Response | None, response_retention: Duration | None
    ) -> Loss | None:
        try:
            await claim.complete(response, response_retention=response_retention)
        except LeaseLost as lost:
            return lost.loss
        return None

    def complete_later(self, claim: AsyncClaim, response: Response | None, response_retention: Duration | None) -> None:
        complete_later(claim, response, response_retention)

    async def abandon(self, claim: AsyncClaim, effect: Effect, reason: str) -> None:
        try:
            await claim.abandon(effect, reason=reason)
        except LeaseLost as lost:
            _log.info("abandoned a claim that was lost: %s", lost)


class BlockingAdapter:
    """Calls the synchronous client."""

    def __init__(self, client: AsyncClaimlock | Claimlock | None) -> None:
        self._client = client.as_sync() if isinstance(client, AsyncClaimlock) else client

    def core(self) -> Core | None:
        return getattr(self._client or default_client(), "_core", None)

    async def wait[T](self, work: waiting.Work[T]) -> T:
        return waiting.run(work)

    async def begin(self, request: Request) -> Attempt[Claim]:
        token = sheds_at_once.set(True)
        try:
            return (self._client or default_client()).begin(request)
        finally:
            sheds_at_once.reset(token)

    async def complete(
        self, claim: Claim, response: Response | None, response_retention: Duration | None
    ) -> Loss | None:
        try:
            claim.complete(response, response_retention=response_retention)
        except LeaseLost as lost:
            return lost.loss
        return None

    def complete_later(self, claim: Claim, response: Response | None, response_retention: Duration | None) -> None:
        complete_later(claim, response, response_retention)

    async def abandon(self, claim: Claim, effect: Effect, reason: str) -> None:
        try:
            claim.abandon(effect, reason=reason)
        except LeaseLost as lost:
            _log.info("abandoned a claim that was lost: %s", lost)


def complete_later(claim: Claim | AsyncClaim, response: Response | None, response_retention: Duration | None) -> None:
    """Retries completion in the background."""
    claim._claim.complete_later(response, response_retention)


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
