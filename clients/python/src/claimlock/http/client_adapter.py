"""What the rules of the middleware need of the client, in an asynchronous application and in a synchronous one."""

from __future__ import annotations

import logging
from collections.abc import Awaitable
from typing import Protocol, TypeVar

from .._core.client import Core, Make
from ..aio import AsyncClaim, AsyncClaimlock
from ..client import Claim, Claimlock
from ..errors import LeaseLost, Loss
from ..functions import default_async_client, default_client
from ..outcome import Attempt
from ..request import Duration, Effect, Request, Response

T = TypeVar("T")
C = TypeVar("C", bound="Claim | AsyncClaim")

_log = logging.getLogger("claimlock.http")


class Port(Protocol[C]):
    """The calls of the middleware. Those of a synchronous application never suspend, so that ``run`` can drive them."""

    def core(self) -> Core | None:
        """The client's core."""

    async def wait(self, core: Core, make: Make[T]) -> T:
        """Runs a coroutine on a client's loop."""

    async def begin(self, request: Request) -> Attempt[C]:
        """Asks for a claim."""

    async def complete(self, claim: C, response: Response | None, response_retention: Duration | None) -> Loss | None:
        """Completes it. Returns the loss if it was lost."""

    def complete_later(self, claim: C, response: Response | None, response_retention: Duration | None) -> None:
        """Goes on completing in the background, with the claim kept alive."""

    async def abandon(self, claim: C, effect: Effect, reason: str) -> None:
        """Gives it up."""


class AsyncPort:
    """Awaits the asynchronous client."""

    def __init__(self, client: AsyncClaimlock | Claimlock | None) -> None:
        self._given = client.as_async() if isinstance(client, Claimlock) else client

    def core(self) -> Core | None:
        return getattr(self._given or default_async_client(), "_core", None)

    async def wait(self, core: Core, make: Make[T]) -> T:
        return await core.wait(make)

    async def begin(self, request: Request) -> Attempt[AsyncClaim]:
        return await (self._given or default_async_client()).begin(request)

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


class BlockingPort:
    """Calls the synchronous client."""

    def __init__(self, client: AsyncClaimlock | Claimlock | None) -> None:
        self._given = client.as_sync() if isinstance(client, AsyncClaimlock) else client

    def core(self) -> Core | None:
        return getattr(self._given or default_client(), "_core", None)

    async def wait(self, core: Core, make: Make[T]) -> T:
        return core.run(make)

    async def begin(self, request: Request) -> Attempt[Claim]:
        return (self._given or default_client()).begin(request)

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
    """Goes on completing a claim in the background, on the client's own thread."""
    claim._claim.complete_later(response, response_retention)


def run(work: Awaitable[T]) -> T:
    """Runs a coroutine that never suspends, without an event loop."""
    steps = work.__await__()
    try:
        next(steps)
    except StopIteration as done:
        result: T = done.value
        return result
    finally:
        steps.close()
    raise RuntimeError("an async function was given to middleware that runs synchronously: make it a plain one")
