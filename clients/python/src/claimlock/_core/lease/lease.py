"""Schedules renewals and detects expiry. Runs on the core's loop; times are ``clock.monotonic`` seconds."""

import asyncio
import enum
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from ...errors import CallFailed, Loss, LossReason
from .loss import NOT_RENEWED, LossState

log = logging.getLogger("claimlock")

# The server's default.
DEFAULT_LEASE = 30.0
# Limits the renewal rate of very short leases.
_MIN_INTERVAL = 0.005
# Latest time for the first renewal. It attaches the lease to the stream, which reports losses immediately.
_FIRST_RENEWAL = 1.0


@dataclass(frozen=True)
class Renewed:
    lease_left: float


Renewal = Renewed | Loss
"""The result of a renewal."""


class OnExpiry(enum.Enum):
    """What to do when a lease expires on the local clock."""

    STOP = enum.auto()
    """An expired lock is never renewed."""
    KEEP_RENEWING = enum.auto()
    """An expired claim can still be renewed unless it was taken over."""


@dataclass(frozen=True)
class LeaseTerms:
    """The terms of a granted lease."""

    lease: float
    until: float
    """The earliest time at which it can expire."""
    on_expiry: OnExpiry
    first_renewal: float


def first_renewal(lease: float, end_on_close: bool) -> float:
    """When to renew a new lease. ``end_on_close`` takes effect only once the lease is attached to the stream."""
    return asyncio.get_running_loop().time() + (0.0 if end_on_close else min(_interval(lease), _FIRST_RENEWAL))


def _interval(lease: float) -> float:
    return max(lease / 3, _MIN_INTERVAL)


class LeaseEvents:
    """Notifications from the stream to a lease's renewer."""

    def __init__(self) -> None:
        self.lost: Loss | None = None
        """A loss reported by the server."""
        self.disconnected: tuple[float, float] | None = None
        """For ``end_on_close``: when the stream broke, and until when there can be no other holder."""
        self.renewed_late: tuple[float, float] | None = None
        """For a renewal that succeeded after its timeout: when it was sent, and the lease that it returned."""
        self.renew = False
        """Requests an immediate renewal."""
        self._is_new = False
        self._waiter: asyncio.Future[None] | None = None

    def wake(self) -> None:
        self._is_new = True
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def wait(self, until: float | None) -> None:
        """Waits for an event or until the given time."""
        if not self._is_new:
            loop = asyncio.get_running_loop()
            self._waiter = loop.create_future()
            alarm = None if until is None else loop.call_at(until, self.wake)
            try:
                await self._waiter
            finally:
                self._waiter = None
                if alarm is not None:
                    alarm.cancel()
        self._is_new = False


class Renewer:
    """Renews a lease every third of its duration, until it is lost or the task is cancelled."""

    def __init__(
        self, terms: LeaseTerms, loss: LossState, events: LeaseEvents, renew: Callable[[float], Awaitable[Renewal]]
    ) -> None:
        self._terms = terms
        self._loss = loss
        self._events = events
        self._renew = renew
        self._until = terms.until
        loss.valid_until(terms.until)
        self._next = terms.first_renewal
        # When the stream broke. Cleared by a later renewal.
        self._disconnected_at: float | None = None

    async def run(self) -> None:
        while await self._wait_until_due() and await self._renew_once():
            pass

    async def _wait_until_due(self) -> bool:
        """Waits until the next renewal is due. Returns False if renewals must stop."""
        loop = asyncio.get_running_loop()
        while True:
            if not (self._apply_events() and self._check_expiry()):
                return False
            if loop.time() >= self._next:
                return True
            await self._events.wait(self._next if self._is_lost() else min(self._next, self._until))

    async def _renew_once(self) -> bool:
        loop = asyncio.get_running_loop()
        sent = loop.time()
        # A renewal must finish before expiry. An already expired claim gets one more lease duration.
        deadline = self._until if self._until > sent else sent + self._terms.lease
        self._next = sent + _interval(self._terms.lease)
        renewing = asyncio.ensure_future(self._renew(deadline))
        renewing.add_done_callback(lambda _: self._events.wake())
        try:
            while not renewing.done():
                if not (self._apply_events() and self._check_expiry()):
                    return False
                if self._until > deadline:
                    return True  # A late response has renewed the lease.
                await self._events.wait(None if self._is_lost() else self._until)
            return self._apply_renewal(sent, renewing)
        finally:
            renewing.cancel()

    def _apply_renewal(self, sent: float, renewing: asyncio.Future[Renewal]) -> bool:
        try:
            response = renewing.result()
        except CallFailed as failed:
            log.debug("lease renewal failed: %s", failed)
            return True
        except Exception:
            # Keep trying. Local expiry will report the loss.
            log.exception("lease renewal failed")
            return True
        if isinstance(response, Loss):
            self._loss.notify(response)
            return False
        self._extend(sent, response.lease_left)
        return True

    def _extend(self, sent: float, lease_left: float) -> None:
        # A renewal sent before the disconnect does not prove that the lease survived it.
        if self._disconnected_at is None or sent > self._disconnected_at:
            self._disconnected_at = None
            self._until = max(self._until, sent + lease_left)
            self._loss.valid_until(self._until)
            now = asyncio.get_running_loop().time()
            if now < self._until and self._terms.on_expiry is OnExpiry.KEEP_RENEWING:
                self._loss.clear()

    def _apply_events(self) -> bool:
        events = self._events
        if events.lost is not None:
            self._loss.notify(events.lost)
            return False
        if events.renewed_late is not None:
            self._extend(*events.renewed_late)
            events.renewed_late = None
        if events.disconnected is not None:
            self._disconnected_at, valid_until = events.disconnected
            self._until = min(self._until, valid_until)
            self._loss.valid_until(self._until)
            events.disconnected = None
        if events.renew:
            self._next = asyncio.get_running_loop().time()
            events.renew = False
        return True

    def _is_lost(self) -> bool:
        return self._loss.is_notified

    def _check_expiry(self) -> bool:
        """Reports a loss if the lease has expired. Returns whether to keep renewing."""
        now = asyncio.get_running_loop().time()
        if now < self._until or self._is_lost():
            return True
        self._loss.notify(NOT_RENEWED if self._disconnected_at is None else _DISCONNECTED)
        self._next = now
        return self._terms.on_expiry is OnExpiry.KEEP_RENEWING


_DISCONNECTED = Loss(LossReason.NOT_RENEWED, "connection lost while end_on_close was set")
