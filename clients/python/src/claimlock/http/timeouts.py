"""Detects a timeout inside the middleware, which responds while the handler continues.

The handler's late response is never stored: the layers that would have encoded it, or committed its work, have ended.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cache
from typing import Any

from .._core.util.clock import monotonic
from .._core.util.deferred import is_async
from ..aio import AsyncClaim
from ..client import Claim
from ..errors import CallFailed, ClaimlockError
from ..request import Effect
from .handler_body import HandlerBody

#: The key under which routes find the ``Handlers`` in the ASGI scope.
HANDLERS = "claimlock.handlers"
TOO_LATE = "the handler was not started, because its request has already timed out"

_TIMEOUT_STATUSES = (408, 503, 504)
# In seconds.
_POLL_INTERVAL = 0.1
_RETRY_DELAY = 1.0


class Handlers:
    """The calls of one request's handler. Thread-safe."""

    def __init__(self) -> None:
        self.running: set[object] = set()
        self.body = HandlerBody()
        self.has_succeeded = False
        self.was_cancelled = False
        self.may_start = True
        self._was_preempted = False

    def start(self) -> object:
        """Returns the call's entry in ``running``."""
        if not self.may_start:
            raise RuntimeError(TOO_LATE)
        self.running.add(call := object())
        return call

    def cancelled(self, endpoint: Callable[..., object]) -> None:
        """The endpoint may already have had an effect. A blocking one continues, and its end is never seen."""
        self.was_cancelled = True
        if not is_async(endpoint):
            self.running.add(endpoint)

    def preempted_by(self, status: int) -> bool:
        """Whether this response, or an earlier one, came from a timeout."""
        # The handler may have ended while the timeout's response was on its way.
        is_replaced = self.has_succeeded and status in _TIMEOUT_STATUSES
        self._was_preempted |= is_replaced or (status >= 400 and (self.was_cancelled or bool(self.running)))
        return self._was_preempted

    async def end_uncertain(
        self, claim: Claim | AsyncClaim, upgrade: Callable[[], Awaitable[object]], wait: float
    ) -> None:
        """Keeps the lease until the handler ends, and leaves the key uncertain. Runs in the background."""
        sleep, deadline = claim._claim.connection.sleep, monotonic() + wait
        # Abandoning before the policy has changed would let a retry run.
        while not claim._claim.is_settled:
            with suppress(CallFailed):
                await upgrade()
                break
            await sleep(_RETRY_DELAY)
        while self.running and monotonic() < deadline:
            await sleep(_POLL_INTERVAL)
        with suppress(ClaimlockError):
            await claim._claim.end(Effect.UNKNOWN, "a timeout responded in place of the handler")


@cache
def watch_handlers(route_class: Any) -> None:
    """Wraps ``handle`` of a Starlette route class once. Starlette has no hook around an endpoint."""
    original = route_class.handle

    async def handle(self: Any, scope: Any, receive: Any, send: Any) -> None:
        if (handlers := scope.get(HANDLERS)) is None:
            return await original(self, scope, receive, send)  # type: ignore[no-any-return]
        call = handlers.start()
        is_class = isinstance(self.endpoint, type)
        handlers.body.expect(getattr(self.endpoint, scope["method"].lower(), None) if is_class else self.endpoint)

        async def respond(message: Any) -> None:
            if message["type"] == "http.response.start":
                handlers.has_succeeded = message["status"] < 400
                handlers.running.discard(call)
            await send(message)

        try:
            await original(self, scope, receive, respond)
        except asyncio.CancelledError:
            if call in handlers.running:
                handlers.cancelled(self.endpoint)
            raise
        except Exception:
            handlers.has_succeeded = False
            raise
        finally:
            handlers.running.discard(call)

    route_class.handle = handle
