"""Asking for claims and locks; what both clients call, and how they wait for it."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from typing import Any, TypeVar

from google.protobuf.message import Message

from .. import outcome
from ..errors import BadSettings, CallFailed, LeaseLost, LockHeld
from ..request import Duration, LockRequest, Request
from ..settings import Settings
from ..v1 import coordination_pb2 as pb
from . import acquisition, failure, runtime, wire
from .acquisition import LONGEST_WAIT, LONGEST_WAIT_IN_TURN, Waiting
from .call import with_tenant
from .connection import Connection
from .handles import ClaimCore, Grip, LockCore, release_of, unheard
from .loss import lease_lost
from .transport import Reach

T = TypeVar("T")
A = TypeVar("A", bound=Message)
Make = Callable[[], Coroutine[Any, Any, T]]


class Core:
    """A client, whichever face it has. Made anywhere; each process has a connection of its own."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self._timeout = wire.seconds(settings.call_timeout)
        if self._timeout <= 0:
            raise BadSettings(f"a call_timeout of {self._timeout} s leaves no time for a call")
        self._reach = Reach(settings)
        self._connection: Connection | None = None

    @classmethod
    def from_given(cls, **given: object) -> Core:
        """From the environment, but for what is given."""
        return cls(Settings.from_env().with_given(given))

    def connection(self) -> Connection:
        """This process's, made where there is none yet. On any thread."""
        found = self._connection
        if found is None or found.pid != os.getpid():
            running = runtime.current()
            with running.lock:
                found = self._connection
                if found is None or found.pid != running.pid:
                    found = self._connection = Connection(self._reach, running, self._timeout)
        return found

    # -- waiting for it ------------------------------------------------------------------------------------------------

    def run(self, make: Make[T]) -> T:
        """Waits for it on this thread. An exception meanwhile, such as KeyboardInterrupt, breaks it off."""
        future = self.connection().runtime.submit(make)
        try:
            return future.result()
        except BaseException:
            future.cancel()
            raise
        finally:
            # Nothing is to keep the result from being given back where it does not get to whoever asked.
            del future

    async def wait(self, make: Make[T]) -> T:
        """Waits for it on the caller's loop. A caller who is cancelled breaks it off."""
        future = self.connection().runtime.submit(make)
        try:
            await _ended(future)
            return future.result()
        except asyncio.CancelledError:
            future.cancel()
            raise
        finally:
            del future

    def run_quietly(self, make: Make[None] | None) -> LeaseLost | None:
        """The same of what is left to do at the end of a block. It goes on where the caller does not wait, and only a
        loss is told."""
        return None if make is None else self.run(lambda: self._end(make))

    async def wait_quietly(self, make: Make[None] | None) -> LeaseLost | None:
        return None if make is None else await self.wait(lambda: self._end(make))

    async def _end(self, make: Make[None]) -> LeaseLost | None:
        async def end() -> LeaseLost | None:
            try:
                await make()
            except LeaseLost as lost:
                return lost
            except CallFailed:
                # As far as anybody knows it was held until now; the lease bounds it.
                pass
            return None

        return await asyncio.shield(self.connection().in_background(end()))

    def close(self, timeout: Duration | None) -> None:
        future = self._closing(timeout)
        if future is not None:
            future.result()

    async def close_async(self, timeout: Duration | None) -> None:
        future = self._closing(timeout)
        if future is not None:
            await _ended(future)
            future.result()

    def _closing(self, timeout: Duration | None) -> Future[None] | None:
        connection = self._connection
        if connection is None or connection.pid != os.getpid():
            return None
        self._connection = None
        limit = None if timeout is None else wire.seconds(timeout)
        return connection.runtime.submit(lambda: connection.close(limit))

    # -- on the core's loop --------------------------------------------------------------------------------------------

    async def call(self, name: str, message: Any, answer: type[A], timeout: Duration | None) -> A:
        """A call as it is, whose answer is of that type."""
        named = with_tenant(message, self.settings.tenant)
        limited = None if timeout is None else wire.seconds(timeout)
        answered = await self.connection().call(name, named, timeout=limited)
        assert isinstance(answered, answer), "the channel makes no other"
        return answered

    async def begin(self, request: Request) -> outcome.Attempt[Grip[ClaimCore]]:
        """Asks for a claim."""
        connection = self.connection()
        message = with_tenant(wire.claim_request(request), self.settings.tenant)
        ours = request.token is None
        message.claim_token = request.token or acquisition.new_token()
        wait = Waiting(request.wait, LONGEST_WAIT)
        first: pb.Claimed | None = None
        with _given_back(connection, "Abandon", unheard(message), ours) as asked:
            while True:
                sent = connection.runtime.loop.time()
                _set_wait(message, wait)
                answer: pb.ClaimResponse = await connection.call("Claim", message)
                which = answer.WhichOneof("outcome")
                if which == "in_flight" and not wait.is_over():
                    await wait.pause(wire.from_wire(answer.in_flight.retry_after))
                    continue
                waited = connection.runtime.loop.time() - sent
                if which == "claimed" and first is None and acquisition.is_stale(waited, answer.claimed):
                    first = answer.claimed
                    asked.was_granted = True
                    continue
                break
            if which is None:
                raise failure.unknown_outcome("Claim")
        if which == "claimed":
            granted = answer.claimed
            # Of another grant it would be where all that was known of the first is lost.
            if first is not None and first.fencing_token == granted.fencing_token:
                first.lease_left.CopyFrom(granted.lease_left)
                granted = first
            held = ClaimCore(connection, message, request.end_on_close, granted, sent, ours)
            return outcome.Claimed(Grip(held))
        return _refusal(answer, which)

    async def acquire(self, lock: LockRequest, wait: Duration | None) -> Grip[LockCore]:
        """Asks for a lock.

        Raises:
            LockHeld: others hold it, and the wait is over.
            LeaseLost: the token that was given is spent.
        """
        connection = self.connection()
        message = with_tenant(wire.lock_request(lock), self.settings.tenant)
        ours = lock.token is None
        message.lock_token = lock.token or acquisition.new_token()
        waiting = Waiting(wait, LONGEST_WAIT_IN_TURN)
        first: pb.LockAcquired | None = None
        with _given_back(connection, "ReleaseLock", release_of(message), ours) as asked:
            while True:
                sent = connection.runtime.loop.time()
                _set_wait(message, waiting)
                answer: pb.AcquireLockResponse = await connection.call("AcquireLock", message)
                which = answer.WhichOneof("outcome")
                if which == "held" and not waiting.is_over():
                    await waiting.pause(wire.from_wire(answer.held.retry_after))
                    continue
                waited = connection.runtime.loop.time() - sent - wire.from_wire(answer.acquired.waited)
                if which == "acquired" and first is None and acquisition.is_stale(waited, answer.acquired):
                    first = answer.acquired
                    asked.was_granted = True
                    continue
                break
            if which is None:
                raise failure.unknown_outcome("AcquireLock")
        if which == "acquired":
            granted = answer.acquired
            if first is not None and first.fencing_token == granted.fencing_token:
                first.lease_left.CopyFrom(granted.lease_left)
                first.ClearField("waited")
                granted = first
            return Grip(LockCore(connection, message, lock.end_on_close, granted, sent, ours))
        if which == "lost":
            raise lease_lost(f"the lock on {lock.resource!r}", wire.loss(answer.lost))
        raise _held(lock.resource, answer.held)


class _Asked:
    """What became of the calls that ask for one thing."""

    was_granted = False
    """By one before the last, which asked for what is left of the lease."""


@contextlib.contextmanager
def _given_back(connection: Connection, name: str, message: Any, ours: bool) -> Iterator[_Asked]:
    """Gives back in the background what may have been granted to a call whose answer nobody got. Not where the token
    is the caller's own: it may be that of work which is going on, and was only asked for again."""
    asked = _Asked()
    try:
        yield asked
    except CallFailed as failed:
        failed.nothing_happened = failed.nothing_happened and not asked.was_granted
        if ours and not failed.nothing_happened:
            connection.quietly(name, message)
        raise
    except BaseException:
        if ours:
            connection.quietly(name, message)
        raise


def _set_wait(message: Any, waiting: Waiting) -> None:
    wait = waiting.of_a_call()
    if wait is None:
        message.ClearField("wait")
    else:
        message.wait.CopyFrom(wait)


def _refusal(answer: pb.ClaimResponse, which: str) -> outcome.Attempt[Any]:
    if which == "in_flight":
        return wire.in_flight(answer.in_flight)
    if which == "replay":
        return wire.replay(answer.replay)
    if which == "mismatch":
        return outcome.Mismatch(answer.mismatch.operation)
    if which == "uncertain":
        return wire.uncertain(answer.uncertain)
    return outcome.Lost(wire.loss(answer.lost))


def _held(resource: str, held: pb.LockHeld) -> LockHeld:
    holders = wire.holders(held.holders)
    by = f" by {holders[0].holder}" if holders and holders[0].holder else ""
    return LockHeld(
        f"the lock on {resource!r} is held{by}: wait for it, or try again later",
        holders=holders,
        queue_length=held.queue_length,
        retry_after=wire.from_wire(held.retry_after),
    )


async def _ended(future: Future[Any]) -> None:
    """Waits on this loop until it is done."""
    loop = asyncio.get_running_loop()
    ended: asyncio.Future[None] = loop.create_future()

    def wake() -> None:
        if not ended.done():
            ended.set_result(None)

    def tell(_: Future[Any]) -> None:
        # A loop that is closed has nobody who waits.
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(wake)

    future.add_done_callback(tell)
    await ended
