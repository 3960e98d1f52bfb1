"""A client's per-process state: transport, streams, held leases and background tasks."""

import asyncio
import logging
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

from ..errors import CallFailed
from . import runtime, settings_rules
from .effects import late_writes
from .lease.keep_alive import KeepAlive
from .transport import call, trace
from .transport.pipeline import Pipeline
from .transport.transport import RENEWALS, ChannelConfig, Transport

if TYPE_CHECKING:
    from .handles import Held

log = logging.getLogger("claimlock")


class Connection:
    """Use only on the core's loop, except for ``runtime`` and ``pid``."""

    def __init__(
        self, config: ChannelConfig, running: runtime.Runtime, timeout: float, ignored_variables: list[str]
    ) -> None:
        self.runtime = running
        self.pid = running.pid
        self.timeout = timeout
        """The call timeout in seconds, excluding any requested wait."""
        self.held: set[Held] = set()
        self.is_closed = False
        self.cancel_on_close: set[asyncio.Task[Any]] = set()
        self._config = config
        self._ignored_variables = ignored_variables
        self._transport: Transport | None = None
        self._sender: call.Sender | None = None
        self._keep_alive: KeepAlive | None = None
        self._background: set[asyncio.Task[Any]] = set()
        self._final_completions: list[asyncio.Task[Any]] = []
        runtime.close_at_exit(self)

    @property
    def transport(self) -> Transport:
        """Connects at the first call."""
        if self._transport is None:
            self._transport = Transport(self._config, self.runtime.loop)
        return self._transport

    @property
    def sender(self) -> call.Sender:
        """The pipeline if it is enabled, otherwise the unary transport."""
        if self._sender is None:
            self._sender = Pipeline(self.transport) if self._config.use_pipeline else self.transport
        return self._sender

    @property
    def keep_alive(self) -> KeepAlive:
        if self._keep_alive is None:
            self._keep_alive = KeepAlive(self.transport)
        return self._keep_alive

    async def call(
        self,
        name: str,
        message: Any,
        *,
        timeout: float | None = None,
        deadline: float | None = None,
        wait_end: float | None = None,
        fail_on_outage: bool = False,
    ) -> Any:
        """Sends the message, retrying for ``timeout`` seconds or until ``deadline`` on the loop's clock.

        Raises:
            CallFailed: the call timed out or was rejected.
        """
        if deadline is not None:
            timeout = max(deadline - self.runtime.loop.time(), 0.0)
        timeout = self.timeout if timeout is None else timeout
        transport, is_other = self.transport, name not in RENEWALS
        transport.other_calls += is_other
        try:
            with self.runtime.loop.gil:
                return await call.call(transport, self.sender, name, message, timeout, wait_end, fail_on_outage)
        except CallFailed as failed:
            settings_rules.mention_ignored(failed, self._ignored_variables)
            raise
        finally:
            transport.other_calls -= is_other

    def call_in_background(self, name: str, message: Any) -> None:
        """Sends a best-effort release or abandon call."""
        trace.detached(self.in_background, self._call_best_effort(name, message))

    async def _call_best_effort(self, name: str, message: Any) -> None:
        try:
            await self.call(name, message)
        except CallFailed as failed:
            # The lease will expire by itself.
            log.debug("background release failed: %s", failed)

    def in_background[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Starts a task that outlives its caller."""
        task = self.runtime.loop.create_task(work)
        self._background.add(task)
        task.add_done_callback(self._background.discard)
        return task

    def complete_on_close(self, work: Coroutine[Any, Any, Any]) -> None:
        """Starts a completion that ``close`` waits longer for, because losing it could make the work run twice."""
        self._final_completions.append(trace.detached(self.in_background, work))

    async def close(self, timeout: float | None = None) -> None:
        """Stops all renewals, waits up to ``timeout`` seconds, then cancels the remaining tasks."""
        clock, limit = self.runtime.loop.time, runtime.CLOSE_TIMEOUT if timeout is None else timeout
        deadline = clock() + limit
        self.is_closed = True
        grants = list(self.held)
        running = [held for held in grants if held.is_running]
        for held in grants:
            if not held.is_running:
                held.settle_if_unused()
            held.interrupt()
        if cancelled := [task for task in self.cancel_on_close if task.cancel()]:
            # Lets candidates start the calls that remove them from the queue.
            await asyncio.wait(cancelled, timeout=limit / 2)
        # Work that stops settles its own grant. Half of the time is kept for the calls that follow.
        while clock() < deadline - limit / 2 and not all(held.is_settled for held in running):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        for held in grants:
            if not held.is_running:
                held.settle_if_unused()
        if late_writes.of_client(self):
            self.complete_on_close(late_writes.wait_for(self))
        if self._background:
            await asyncio.wait(set(self._background), timeout=deadline - clock())
        if self._final_completions and timeout is None:
            await asyncio.wait(self._final_completions, timeout=runtime.COMPLETION_TIMEOUT - runtime.CLOSE_TIMEOUT)
        for write in late_writes.of_client(self):
            write.give_up("the client closed")
        for task in list(self._background):
            task.cancel()
        if self._keep_alive is not None:
            self._keep_alive.close()
        if self._transport is not None:
            self._transport.close()
        if not all(held.is_settled for held in grants):
            # Work that ends later reconnects to store its result or release its lock.
            self._transport = self._sender = self._keep_alive = None
