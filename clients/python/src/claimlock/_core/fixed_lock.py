"""Locks that only the application renews or releases, and the tickets that hand them over."""

import asyncio
import contextlib
import math
import re

from ..errors import CallFailed, LeaseLost, Loss
from ..request import LockRequest
from ..v1 import coordination_pb2 as pb
from .connection import Connection
from .held_lock import LockCore
from .lease.loss import CLOSED, NOT_RENEWED, lease_lost
from .transport import failure, wire
from .util import clock

_TICKET = re.compile(
    r"lock1:([A-Za-z0-9._-]{0,64}):(exclusive|shared):([1-9][0-9]{0,7}):([A-Za-z0-9_-]{16,64}):([ -~]{1,255})"
)


def check_options(lock: LockRequest) -> None:
    if not lock.renew and lock.lease is None:
        raise ValueError(f"renew=False needs an explicit lease for {lock.resource!r}")
    if not lock.renew and lock.end_on_close:
        raise ValueError(f"renew=False and end_on_close are mutually exclusive, but both are set for {lock.resource!r}")


class FixedLockCore(LockCore):
    """A lock with a fixed lease. Its only background work is a timer for the expiry."""

    is_fixed = True
    _is_handed_over = False

    def _schedule(self, message: object, until: float, delay: float | None) -> asyncio.TimerHandle:
        self._until = until
        return self._connection.runtime.loop.call_at(until, self._expire)

    def _expire(self) -> None:
        self._detach()
        if not self.is_settled:
            self.loss.notify(NOT_RENEWED)

    def _record_loss(self, loss: Loss | None) -> None:
        # Expiry is the planned end of a fixed lease, unless its work is still running.
        if loss is not NOT_RENEWED or self.is_running:
            super()._record_loss(loss)

    def _extend(self, until: float) -> None:
        if until > self._until:
            self.loss.valid_until(until)
            self._renewer.cancel()
            self._renewer = self._schedule(self._message, until, None)

    async def keep_renewed(self) -> None:
        """Renews every third of the lease until cancelled, while the rest of a group is being acquired."""
        interval = self._lease_duration / 3
        due = self._until - 2 * interval
        while self.lease_error() is None:
            await asyncio.sleep(due - clock.monotonic())
            due = clock.monotonic() + interval
            # The group learns of a loss from its callback.
            with contextlib.suppress(CallFailed, LeaseLost):
                await self.renew(None)

    def _report_dropped(self) -> None:
        """A throttle drops its handle on purpose."""

    def hand_over(self) -> str:
        self.check()
        self.raise_unless_held()
        self._is_handed_over = self._is_released = True
        self.loss.valid_until(math.inf)
        self.leave()
        message = self._message
        mode = "shared" if message.mode == pb.LOCK_MODE_SHARED else "exclusive"
        lease_ms = math.ceil(message.lease.ToNanoseconds() / 1_000_000)
        return f"lock1:{self._tenant or message.tenant}:{mode}:{lease_ms}:{message.lock_token}:{self.resource}"

    async def release(self) -> float:
        self.check()
        if self._is_handed_over:
            return 0.0
        # Releasing a lost lock would skip its lock delay. An undelivered one has no work for the delay to protect.
        if self._is_delivered and not self._is_released:
            if self.loss.loss is not CLOSED:
                if lost := self.loss.error(self.what):
                    super()._record_loss(lost.loss)
                    raise lost
            elif clock.monotonic() >= self._until:
                raise lease_lost(self.what, NOT_RENEWED)
        return await super().release()


async def adopt(connection: Connection, ticket: str, default_tenant: str) -> FixedLockCore:
    """Takes a lock over by renewing it. AcquireLock could grant an expired lock anew."""
    if (match := _TICKET.fullmatch(ticket)) is None:
        # The ticket contains the lock's token, so it must stay out of logs.
        raise ValueError("the lock ticket is malformed: pass the result of hand_over() unchanged")
    tenant, mode, lease_ms, token, resource = match.groups()
    tenant, lease = tenant or default_tenant, wire.to_wire(int(lease_ms) / 1000)
    sent = clock.monotonic()
    renewal = pb.RenewLockRequest(tenant=tenant, resource=resource, lock_token=token, lease=lease)
    response: pb.RenewLockResponse = await connection.call("RenewLock", renewal)
    if response.HasField("lost"):
        raise lease_lost(f"the lock on {resource!r}", wire.loss(response.lost))
    if not response.HasField("renewed"):
        raise failure.unknown_outcome("RenewLock")
    message = pb.AcquireLockRequest(tenant=tenant, resource=resource, lock_token=token, lease=lease)
    message.mode = pb.LOCK_MODE_SHARED if mode == "shared" else pb.LOCK_MODE_EXCLUSIVE
    granted = pb.LockAcquired(
        tenant=tenant,
        lock_token=token,
        fencing_token=response.renewed.fencing_token,
        lease_left=response.renewed.lease_left,
    )
    # The token is not this client's own, so an undelivered adoption is not rolled back.
    lock = FixedLockCore(connection, message, False, granted, sent, is_generated=False)
    lock.raise_if_lost()
    return lock
