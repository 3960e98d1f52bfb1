"""Acquires and holds locks. Thread-safe."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, cast

from .._native import Grant, Op
from ..errors import LeaseLost, Loss, LossReason, UsageError
from ..request import Duration, LockRequest
from . import replies, tokens
from .connection import Connection
from .handles import DEFAULT_LEASE, SETTLED, HandleRef, Held
from .replies import CLOSED, lease_lost
from .util.durations import milliseconds
from .waiting import Work, perform


def check_options(lock: LockRequest) -> None:
    if not lock.renew and lock.lease is None:
        raise ValueError(f"renew=False needs an explicit lease for {lock.resource!r}")
    if not lock.renew and lock.end_on_close:
        raise ValueError(f"renew=False and end_on_close are mutually exclusive, but both are set for {lock.resource!r}")


async def acquire(
    connection: Connection,
    lock: LockRequest,
    wait: Duration | None,
    campaign: Callable[[Op], Awaitable[Any]] | None = None,
) -> HandleRef[LockCore]:
    """An election passes its own ``perform`` as ``campaign``. Its wait fails in an outage, so that it can report it.

    Raises:
        LockHeld: the lock is still held after the wait.
        LeaseLost: the supplied token is spent.
    """
    check_options(lock)
    op = connection.native.acquire(lock, wait, campaign is not None)
    reply = await (campaign or perform)(tokens.supplied(op, 0 if lock.token else 1))
    if type(reply) is not Grant:
        raise replies.lock_refusal(lock.resource, reply)
    # Errors have the name as given, not its hash.
    return HandleRef(LockCore(connection, reply, f"the lock on {lock.resource!r}", is_fixed=not lock.renew))


async def adopt(
    connection: Connection, ticket: str, holder: str | None, lease: Duration | None, renew: bool
) -> HandleRef[LockCore]:
    reply = await perform(tokens.supplied(connection.native.adopt(ticket, holder, lease, renew), 1))
    resource = ticket.split(":", 5)[-1]
    if type(reply) is not Grant:
        raise replies.lock_refusal(resource, reply)
    return HandleRef(LockCore(connection, reply, f"the lock on {resource!r}", is_fixed=not renew))


class LockCore(Held):
    """A held lock, or a group of them that are released or lost together."""

    fencing_tokens: dict[str, int]
    """For a group, by each name as it was given. A name and its hashed form share one lock."""
    _is_released = False
    """Whether the holder has released the lock or handed it over."""

    def __init__(
        self, connection: Connection, grant: Grant, what: str, *, is_fixed: bool, is_group: bool = False
    ) -> None:
        super().__init__(connection, grant)
        self.what, self.is_fixed, self._is_group = what, is_fixed, is_group
        self.members = grant.locks()
        self.resource, self.token, self.fencing_token = ("", "", 0) if is_group else self.members[0][:3]

    def _record_loss(self, loss: Loss | None) -> None:
        # Expiry is the planned end of a fixed lease, unless its work is still running.
        if not (self.is_fixed and loss and loss.reason is LossReason.NOT_RENEWED) or self.is_running:
            super()._record_loss(loss)

    def _report_dropped(self) -> None:
        # A throttle drops its handle on purpose.
        if not self.is_fixed:
            super()._report_dropped()

    def lease_error(self) -> LeaseLost | None:
        return lease_lost(self.what, SETTLED) if self._is_released else super().lease_error()

    def raise_unless_held(self) -> None:
        self.check()
        if error := self.lease_error():
            raise error

    def hand_over(self) -> str:
        """Ends this handle's ownership, and returns the ticket."""
        if not self.is_fixed:
            raise ValueError(f"hand_over needs renew=False, but {self.what} is renewed in the background")
        self.raise_unless_held()
        self.loss.is_handed_over = self._is_released = True
        self.leave()
        return self._grant.ticket()

    async def renew(self, lease: Duration | None) -> float:
        self.raise_unless_held()
        reply = await perform(self._grant.renew(lease))
        # A late response must not revive the lock.
        self.raise_unless_held()
        return cast(float, reply)

    def fence_fields(self) -> list[dict[str, object]]:
        """Describes the holder of each lock to the SQL functions."""
        self.check()
        fields: list[dict[str, object]] = []
        for resource, _, token, tenant, is_shared, lease in self.members:
            if is_shared:
                raise UsageError(f"fence needs an EXCLUSIVE lock, but the lock on {resource!r} is SHARED")
            if not tenant:
                raise UsageError("the server sent no tenant for this lock")
            lease_ms = milliseconds(DEFAULT_LEASE if lease is None else lease)
            fields.append({"tenant": tenant, "resource": resource, "token": token, "lease_ms": lease_ms})
        return fields

    async def release(self, *, ends_block: bool = False) -> float:
        self.check()
        if self.loss.is_handed_over:
            return 0.0
        # Releasing a lost lock would skip its lock delay.
        unless_lost, loss = (self.is_fixed or self._is_group) and not self._is_released, self.loss.loss
        if (unless_lost or ends_block) and loss is not None and loss is not CLOSED:
            self._record_in(self._take_span(), loss)
            self._stop_renewing()
            raise lease_lost(self.what, loss)
        if loss is not None:
            # The holder can see a loss before the worker does, and the release may still succeed.
            self._record_loss(loss)
        free_in = await self._end_with(partial(self._grant.release, unless_lost))
        self._is_released |= loss is None
        return cast(float, free_in)

    def cleanup(self) -> Work[float] | None:
        """Returns the cleanup for the end of a ``with`` block, if any. It raises ``LeaseLost`` if the lock was lost."""
        return None if self.is_settled or not self.is_owner_process() else self.release(ends_block=True)
