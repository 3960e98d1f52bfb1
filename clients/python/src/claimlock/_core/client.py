"""Acquires claims and locks, and bridges application threads and loops to the core's loop."""

import asyncio
import copy
import os
from collections.abc import Callable, Coroutine
from dataclasses import replace
from typing import Any

from google.protobuf.message import Message

from .. import outcome
from ..errors import BadSettings, CallFailed, LeaseLost, LockHeld
from ..request import Duration, LockRequest, Request
from ..settings import Settings
from ..v1 import coordination_pb2 as pb
from . import fixed_lock, runtime, settings_rules
from .connection import Connection
from .handles import ClaimCore, HandleRef, rollback_request
from .held_lock import LockCore, release_of
from .idempotency import credentials, rules
from .lease import acquisition
from .lease.acquisition import MAX_CLAIM_WAIT, MAX_LOCK_WAIT, WaitBudget
from .lease.loss import lease_lost
from .transport import failure, wire
from .transport.limiter import CancelledUnsent
from .transport.transport import ACQUISITIONS, ChannelConfig

type CoroutineFactory[T] = Callable[[], Coroutine[Any, Any, T]]


class Core:
    """The state behind a synchronous or asynchronous client. Each process gets its own connection."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self._timeout = wire.seconds(settings.call_timeout)
        if self._timeout <= 0:
            raise BadSettings(f"call_timeout must be positive, got {self._timeout} s")
        settings_rules.check(settings)
        self._ignored_variables = settings_rules.ignored_variables(settings)
        self._config = ChannelConfig(settings)
        self._connection: Connection | None = None

    @classmethod
    def from_overrides(cls, **overrides: object) -> Core:
        """Reads settings from the environment and applies the overrides."""
        return cls(Settings.from_env().with_given(overrides))

    def connection(self) -> Connection:
        """Returns this process's connection, creating it on first use. Thread-safe."""
        found = self._connection
        if found is None or found.pid != os.getpid():
            running = runtime.current()
            with running.lock:
                found = self._connection
                if found is None or found.pid != running.pid:
                    found = self._connection = Connection(self._config, running, self._timeout, self._ignored_variables)
        return found

    # -- on the caller's thread ----------------------------------------------------------------------------------------

    def run[T](self, make: CoroutineFactory[T]) -> T:
        """Runs a coroutine on the core's loop and blocks. An exception such as KeyboardInterrupt cancels it."""
        return self.connection().runtime.run(make)

    async def wait[T](self, make: CoroutineFactory[T]) -> T:
        """Runs a coroutine on the core's loop and awaits it. Cancellation propagates to it."""
        return await self.connection().runtime.wait(make)

    def run_cleanup(self, make: CoroutineFactory[None] | None) -> LeaseLost | None:
        """Runs the cleanup of a ``with`` block, shielded from cancellation. Returns the lease loss, if any."""
        return None if make is None else self.run(lambda: self._end(make))

    async def wait_cleanup(self, make: CoroutineFactory[None] | None) -> LeaseLost | None:
        return None if make is None else await self.wait(lambda: self._end(make))

    async def _end(self, make: CoroutineFactory[None]) -> LeaseLost | None:
        async def end() -> LeaseLost | None:
            try:
                await make()
            except LeaseLost as lost:
                return lost
            except CallFailed:
                # No loss is known, and the lease will expire by itself.
                pass
            return None

        return await asyncio.shield(self.connection().in_background(end()))

    def close(self, timeout: Duration | None) -> None:
        if (close := self._closing(timeout)) is not None:
            runtime.current().run(close, cancel=False)

    async def close_async(self, timeout: Duration | None) -> None:
        if (close := self._closing(timeout)) is not None:
            await runtime.current().wait(close, cancel=False)

    def _closing(self, timeout: Duration | None) -> CoroutineFactory[None] | None:
        connection = self._connection
        if connection is None or connection.pid != os.getpid():
            return None
        self._connection = None
        deadline = None if timeout is None else wire.seconds(timeout)
        return lambda: connection.close(deadline)

    # -- on the core's loop --------------------------------------------------------------------------------------------

    async def call[A: Message](self, name: str, message: Any, response: type[A], timeout: Duration | None) -> A:
        """Makes a raw call with a deadline and retries."""
        connection = self.connection()
        if name in ACQUISITIONS:
            await connection.transport.pace()
        named = copy.deepcopy(message)
        named.tenant = named.tenant or self.settings.tenant
        limited = None if timeout is None else wire.seconds(timeout)
        result = await connection.call(name, named, timeout=limited)
        assert isinstance(result, response), "unexpected response type"
        return result

    async def begin(self, request: Request) -> outcome.Attempt[HandleRef[ClaimCore]]:
        """Requests a claim."""
        rules.required_policy(request.on_lease_over)
        rules.check_scope(request.scope)
        if not isinstance(request.scope, str | bytes):
            raise TypeError(f"scope must be a string, not {type(request.scope).__name__}: write scope=str(user_id)")
        connection = self.connection()
        await connection.transport.pace()
        message = wire.claim_request(request)
        message.tenant = request.tenant or self.settings.tenant
        is_generated = request.token is None
        message.claim_token = request.token or acquisition.new_token()
        wait = WaitBudget(request.wait, MAX_CLAIM_WAIT)
        first: pb.Claimed | None = None
        with _PendingGrant(connection, "Abandon", lambda: rollback_request(message), is_generated) as pending:
            while True:
                sent = connection.runtime.loop.time()
                _set_wait(message, wait)
                end = wait.end(pending.was_granted)
                response: pb.ClaimResponse = await connection.call("Claim", message, wait_end=end)
                which = response.WhichOneof("outcome")
                if which == "in_flight" and not wait.is_exhausted():
                    await wait.pause(wire.from_wire(response.in_flight.retry_after))
                    continue
                waited = connection.runtime.loop.time() - sent
                if which == "claimed" and first is None and acquisition.is_stale(waited, response.claimed):
                    first = response.claimed
                    pending.was_granted = True
                    continue
                break
            if which is None:
                raise failure.unknown_outcome("Claim")
        if which == "claimed":
            granted = response.claimed
            # The fencing tokens differ only if the server lost its record of the first grant.
            if first is not None and first.fencing_token == granted.fencing_token:
                first.lease_left.CopyFrom(granted.lease_left)
                granted = first
            held = ClaimCore(connection, request, message, granted, sent, self.settings.has_tenant)
            return outcome.Claimed(HandleRef(held))
        return _refusal(request, response, which)

    async def acquire(
        self, lock: LockRequest, wait: Duration | None, fail_on_outage: bool = False
    ) -> HandleRef[LockCore]:
        """Acquires a lock.

        Raises:
            LockHeld: the lock is still held after the wait.
            LeaseLost: the supplied token is spent.
        """
        fixed_lock.check_options(lock)
        connection = self.connection()
        await connection.transport.pace()
        message = wire.lock_request(lock)
        acquisition.set_default_lock_delay(message, lock)
        message.tenant = lock.tenant or self.settings.tenant
        is_generated = lock.token is None
        message.lock_token = lock.token or acquisition.new_token()
        waiting = WaitBudget(wait, MAX_LOCK_WAIT)
        first: pb.LockAcquired | None = None
        with _PendingGrant(connection, "ReleaseLock", lambda: release_of(message), is_generated) as pending:
            while True:
                sent = connection.runtime.loop.time()
                _set_wait(message, waiting)
                end = waiting.end(pending.was_granted)
                response = await connection.call("AcquireLock", message, wait_end=end, fail_on_outage=fail_on_outage)
                which = response.WhichOneof("outcome")
                if which == "held" and not waiting.is_exhausted():
                    await waiting.pause(wire.from_wire(response.held.retry_after))
                    continue
                waited = connection.runtime.loop.time() - sent - wire.from_wire(response.acquired.waited)
                if which == "acquired" and first is None and acquisition.is_stale(waited, response.acquired):
                    first = response.acquired
                    pending.was_granted = True
                    continue
                break
            if which is None:
                raise failure.unknown_outcome("AcquireLock")
        if which == "acquired":
            granted = response.acquired
            if first is not None and first.fencing_token == granted.fencing_token:
                first.lease_left.CopyFrom(granted.lease_left)
                first.ClearField("waited")
                granted = first
            kind = LockCore if lock.renew else fixed_lock.FixedLockCore
            held = kind(connection, message, lock.end_on_close, granted, sent, is_generated)
            held.what = f"the lock on {lock.resource!r}"  # Errors have the name as given, not its hash.
            return HandleRef(held)
        if which == "lost":
            raise lease_lost(f"the lock on {lock.resource!r}", wire.loss(response.lost))
        raise _held(lock.resource, response.held)

    async def adopt(self, ticket: str) -> HandleRef[LockCore]:
        return HandleRef(await fixed_lock.adopt(self.connection(), ticket, self.settings.tenant))


class _PendingGrant:
    """Wraps an acquisition. If that fails, rolls back a possible undelivered grant in the background.

    A caller-supplied token is not rolled back, because it may belong to work that is still running.
    """

    def __init__(self, connection: Connection, name: str, rollback: Callable[[], Message], is_generated: bool) -> None:
        self.was_granted = False
        """Whether an earlier call was granted, and the current call only fetches the remaining lease."""
        self._connection = connection
        self._name = name
        self._rollback = rollback
        self._is_generated = is_generated

    def __enter__(self) -> _PendingGrant:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, CallFailed):
            error.nothing_happened = error.nothing_happened and not self.was_granted
            if error.nothing_happened:
                return
        if error is not None and self._is_generated and not isinstance(error, CancelledUnsent):
            self._connection.call_in_background(self._name, self._rollback())


def _set_wait(message: Any, waiting: WaitBudget) -> None:
    wait = waiting.next_wait()
    if wait is None:
        message.ClearField("wait")
    else:
        message.wait.CopyFrom(wait)


def _refusal(request: Request, response: pb.ClaimResponse, which: str) -> outcome.Attempt[Any]:
    if which == "in_flight":
        return wire.in_flight(response.in_flight)
    if which == "replay":
        replay = wire.replay(response.replay)
        return replace(replay, response=credentials.for_storage(request, replay.response))
    if which == "mismatch":
        return outcome.Mismatch(response.mismatch.operation)
    if which == "uncertain":
        return wire.uncertain(response.uncertain)
    return outcome.Lost(wire.loss(response.lost))


def _held(resource: str, held: pb.LockHeld) -> LockHeld:
    holders = wire.holders(held.holders)
    by = f" by {holders[0].holder}" if holders and holders[0].holder else ""
    return LockHeld(
        f"the lock on {resource!r} is held{by}: increase wait= or retry later",
        resource=resource,
        holders=holders,
        queue_length=held.queue_length,
        retry_after=wire.from_wire(held.retry_after),
    )
