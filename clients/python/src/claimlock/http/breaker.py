"""A circuit breaker that spares fail-open requests the call timeout while the server is unreachable."""

import asyncio
import contextlib
from collections.abc import Awaitable
from weakref import WeakKeyDictionary

from .._core.client import Core
from .._core.connection import Connection
from .._core.lease.acquisition import new_token
from .._core.transport import failure, trace
from ..errors import CallFailed, ErrorKind
from ..request import Request
from ..v1 import coordination_pb2 as pb

# Requests wait for a probe until it is this many seconds old.
_PROBE_WAIT = 0.25
_UNREACHABLE = (ErrorKind.UNAVAILABLE, ErrorKind.DEADLINE_EXCEEDED)


class Breaker:
    """Shared by all routes that use one client in one process."""

    def __init__(self) -> None:
        self.outage: CallFailed | None = None
        self._probe: asyncio.Task[None] | None = None
        self._wait_until = 0.0

    async def observe[T](self, call: Awaitable[T]) -> T:
        """Awaits a call, and records whether it reached the server."""
        try:
            result = await call
        except CallFailed as error:
            if error.reason != failure.OVERLOADED:
                # A copy has no traceback, which would keep the request alive.
                self.outage = failure.clone(error) if error.kind in _UNREACHABLE else None
            elif error.args != failure.shed().args:  # The server sent it, not the limiter.
                self.outage = None
            raise
        self.outage = None
        return result

    async def check(self, core: Core, request: Request) -> None:
        """Raises the last failure unless a probe finds the server reachable. Runs on the client's loop."""
        now = asyncio.get_running_loop().time()
        if self._probe is None or self._probe.done():
            self._probe = trace.detached(asyncio.create_task, self._run_probe(core, request))
            self._wait_until = now + _PROBE_WAIT
        await asyncio.wait([self._probe], timeout=max(self._wait_until - now, 0))
        if (outage := self.outage) is not None:
            raise failure.clone(outage)

    async def _run_probe(self, core: Core, request: Request) -> None:
        # Renewing with an unused token reads the store and changes nothing.
        message = pb.RenewClaimRequest(
            tenant=core.settings.tenant, scope=request.scope, key=request.key, claim_token=new_token()
        )
        connection = core.connection()
        deadline = connection.runtime.loop.time() + connection.timeout
        with contextlib.suppress(CallFailed):
            await self.observe(connection.transport.call("RenewClaim", message, deadline, is_probe=True))


_breakers: WeakKeyDictionary[Connection, Breaker] = WeakKeyDictionary()


def breaker_of(core: Core) -> Breaker:
    """The client's breaker. A forked process gets its own."""
    connection = core.connection()
    return _breakers.get(connection) or _breakers.setdefault(connection, Breaker())
