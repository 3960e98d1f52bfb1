"""Held locks. Methods run on the core's loop unless marked thread-safe."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

from ..errors import LeaseLost, Loss, UsageError
from ..request import Duration
from ..v1 import coordination_pb2 as pb
from .handles import SETTLED, Held
from .lease.lease import OnExpiry, Renewal, Renewed
from .lease.loss import CLOSED, lease_lost
from .transport import failure, wire
from .util import clock

if TYPE_CHECKING:
    from .connection import Connection


class LockCore(Held):
    """A held lock."""

    _on_expiry = OnExpiry.STOP
    is_fixed = False
    _is_released = False
    """Whether the holder has released the lock or handed it over."""

    def __init__(
        self,
        connection: Connection,
        message: pb.AcquireLockRequest,
        end_on_close: bool,
        granted: pb.LockAcquired,
        sent: float,
        is_generated: bool,
    ) -> None:
        self.what = f"the lock on {message.resource!r}"
        self.resource = message.resource
        self.token = granted.lock_token
        self._tenant = granted.tenant
        self.fencing_token = granted.fencing_token
        self._message = message
        self._is_token_generated = is_generated
        # The lease starts after the time spent in the queue.
        until = sent + wire.from_wire(granted.waited) + wire.from_wire(granted.lease_left)
        super().__init__(connection, message, until, wire.from_wire(message.lock_delay) if end_on_close else None)

    def _lease_ref(self) -> pb.LeaseRef:
        lock = pb.LockRef(resource=self.resource, lock_token=self._message.lock_token)
        return pb.LeaseRef(tenant=self._message.tenant, lock=lock)

    def lease_error(self) -> LeaseLost | None:
        return lease_lost(self.what, SETTLED) if self._is_released else super().lease_error()

    def raise_unless_held(self) -> None:
        """Thread-safe."""
        if error := self.lease_error():
            raise error

    def hand_over(self) -> str:
        """Ends this handle's ownership, and returns the ticket. Thread-safe."""
        raise ValueError(f"hand_over needs renew=False, but {self.what} is renewed in the background")

    async def renew(self, lease: Duration | None) -> float:
        self.check()
        self.raise_unless_held()
        sent = clock.monotonic()
        call = await self.loss.race(self._renew_by_call(sent + self._connection.timeout, lease))
        # A late response must not revive the lock.
        self.raise_unless_held()
        renewal = call.result()
        if isinstance(renewal, Loss):
            self._detach()
            self.loss.notify(renewal)
            raise lease_lost(self.what, renewal)
        self._extend(sent + renewal.lease_left)
        return max(sent + renewal.lease_left - clock.monotonic(), 0.0)

    def _extend(self, until: float) -> None:
        """Does nothing, because background renewal tracks its own expiry, which is never too late."""

    async def _renew_by_call(self, deadline: float, lease: Duration | None = None) -> Renewal:
        message = pb.RenewLockRequest(
            tenant=self._message.tenant, resource=self.resource, lock_token=self._message.lock_token
        )
        if lease is not None:
            message.lease.CopyFrom(wire.to_wire(lease))
            message.has_default_lock_delay = self._message.HasField("default_lock_delay")
        elif self._message.HasField("lease"):
            message.lease.CopyFrom(self._message.lease)
        response: pb.RenewLockResponse = await self._connection.call("RenewLock", message, deadline=deadline)
        outcome = response.WhichOneof("outcome")
        if outcome == "renewed":
            return Renewed(wire.from_wire(response.renewed.lease_left))
        if outcome == "lost":
            return wire.loss(response.lost)
        raise failure.unknown_outcome("RenewLock")

    def fence_fields(self) -> dict[str, object]:
        """Describes the holder to the SQL functions. Thread-safe."""
        self.check()
        if self._message.mode == pb.LOCK_MODE_SHARED:
            raise UsageError(f"fence needs an EXCLUSIVE lock, but {self.what} is SHARED")
        if not self._tenant:
            raise UsageError("the server sent no tenant for this lock")
        return {
            "tenant": self._tenant,
            "resource": self.resource,
            "token": self.fencing_token,
            "lease_ms": wire.milliseconds(self._lease_duration),
        }

    async def release(self) -> float:
        self.check()
        message, was_held = release_of(self._message), self.loss.loss is None
        span = self._take_span()
        try:
            response: pb.ReleaseLockResponse = await self._connection.call("ReleaseLock", message)
        except asyncio.CancelledError:
            self._connection.call_in_background("ReleaseLock", message)
            raise
        finally:
            self._stop_renewing()
        outcome = response.WhichOneof("outcome")
        if outcome == "lost":
            raise self._lost(response.lost, span)
        if outcome is None:
            raise failure.unknown_outcome("ReleaseLock")
        self._is_released |= was_held
        return wire.from_wire(response.released.free_in)

    def _roll_back(self) -> None:
        if self._is_token_generated:
            self._connection.call_in_background("ReleaseLock", release_of(self._message))

    def cleanup(self) -> Callable[[], Coroutine[Any, Any, None]] | None:
        """Returns the cleanup for the end of a ``with`` block, if any. Thread-safe and fork-safe.

        The cleanup raises ``LeaseLost`` if the lock was lost.
        """
        if self.is_settled or not self.is_owner_process():
            return None
        return self._end

    async def _end(self) -> None:
        error = self.loss.error(self.what)
        if error is not None and error.loss is not CLOSED:
            self._stop_renewing()
            raise error
        await self.release()


def release_of(acquisition: pb.AcquireLockRequest) -> pb.ReleaseLockRequest:
    return pb.ReleaseLockRequest(
        tenant=acquisition.tenant, resource=acquisition.resource, lock_token=acquisition.lock_token
    )
