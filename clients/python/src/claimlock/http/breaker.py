"""A circuit breaker that spares fail-open requests the call timeout while the server is unreachable."""

import contextlib
import copy
from collections.abc import Awaitable
from weakref import WeakKeyDictionary

from .._core import failure
from .._core.background import Task
from .._core.client import Core
from .._core.connection import Connection
from .._core.util.clock import monotonic
from .._core.waiting import perform
from ..errors import CallFailed, ErrorKind
from ..request import Request

# Requests wait for a probe until it is this many seconds old.
_PROBE_WAIT = 0.25
_POLL_INTERVAL = 0.002
_UNREACHABLE = (ErrorKind.UNAVAILABLE, ErrorKind.DEADLINE_EXCEEDED)


class Breaker:
    """Shared by all routes that use one client in one process."""

    def __init__(self) -> None:
        self.outage: CallFailed | None = None
        self._probe: Task | None = None
        self._wait_until = 0.0

    async def observe[T](self, call: Awaitable[T]) -> T:
        """Awaits a call, and records whether it reached the server."""
        try:
            result = await call
        except CallFailed as error:
            if error.reason != failure.OVERLOADED:
                # A copy has no traceback, which would keep the request alive.
                self.outage = copy.copy(error) if error.kind in _UNREACHABLE else None
            elif not failure.was_shed(error):
                self.outage = None
            raise
        self.outage = None
        return result

    async def check(self, connection: Connection, request: Request) -> None:
        """Raises the last failure unless a probe finds the server reachable. It is one of the core's coroutines."""
        probe = self._probe
        if probe is None or probe.is_done():
            self._wait_until = monotonic() + _PROBE_WAIT
            probe = self._probe = connection.in_background(self._run_probe(connection, request))
        while not probe.is_done() and monotonic() < self._wait_until:
            await connection.sleep(_POLL_INTERVAL)
        if (outage := self.outage) is not None:
            raise copy.copy(outage)

    async def _run_probe(self, connection: Connection, request: Request) -> None:
        with contextlib.suppress(CallFailed):
            await self.observe(perform(connection.native.probe(request.scope, request.key)))


_breakers: WeakKeyDictionary[Connection, Breaker] = WeakKeyDictionary()


def breaker_of(core: Core) -> Breaker:
    """The client's breaker. A forked process gets its own."""
    connection = core.connection()
    return _breakers.get(connection) or _breakers.setdefault(connection, Breaker())
