"""Several locks that are acquired in order, and are released or lost together."""

import asyncio
from collections.abc import Awaitable, Iterable
from dataclasses import replace
from typing import Any

from ..errors import LeaseLost, Loss
from ..request import Duration, LockRequest
from . import fixed_lock
from .client import Core, CoroutineFactory
from .handles import HandleRef
from .held_lock import LockCore
from .lease.cancel_on_loss import CancelOnLoss
from .lease.loss import CLOSED, LossState
from .transport import trace, wire
from .util import clock

Resources = Iterable[str | LockRequest]
Refs = dict[str, HandleRef[LockCore]]
"""A group's locks in order, under the caller's names. A name and its hashed form share one lock."""
_MAX_RESOURCES = 1000
_MAX_NAMES_IN_MESSAGE = 10


def requests(resources: Resources, options: dict[str, Any]) -> list[list[LockRequest]]:
    """Validates the resources, and returns each lock's equal requests, sorted by the name that is sent.

    Code point order is the same as UTF-8 byte order.
    """
    if isinstance(resources, (str, bytes)):
        raise TypeError(f"expected a list of resources, got the string {resources!r}")
    locks: dict[str, list[LockRequest]] = {}
    for each in resources:
        lock = LockRequest(each, **options) if isinstance(each, str) else each
        filled = {name: getattr(lock, name, None) or value for name, value in options.items()}
        # Unlike the other fields, renew is true when it is unset.
        filled["renew"] = lock.renew and options.get("renew", True)
        if lock.lock_delay is not None:
            filled["lock_delay"] = lock.lock_delay  # 0 turns the default off.
        lock = replace(lock, **filled)
        if lock.token is not None or lock.hold_at_least:
            raise ValueError(f"lock_all does not support token or hold_at_least, set for {lock.resource!r}")
        fixed_lock.check_options(lock)
        repeats = locks.setdefault(wire.lock_name(lock.resource), [])
        if repeats and _terms(repeats[0]) != _terms(lock):
            raise ValueError(f"duplicate resource {lock.resource!r} with different options")
        repeats.append(lock)
    if len(locks) > _MAX_RESOURCES:
        raise ValueError(f"expected at most {_MAX_RESOURCES} resources, got {len(locks)}")
    return [locks[name] for name in sorted(locks)]


def _terms(lock: LockRequest) -> object:
    """Compares equal however the name and durations are written."""
    return wire.lock_request(lock), lock.renew, lock.end_on_close


async def acquire(core: Core, locks: list[list[LockRequest]], wait: Duration | None) -> Refs:
    connection = core.connection()
    until = clock.monotonic() + (wire.FOREVER if wait is None else wire.seconds(wait))
    refs: Refs = {}
    held: list[LockCore] = []
    renewers: list[asyncio.Task[None]] = []
    canceller = CancelOnLoss(any_lost := LossState())
    canceller.start()
    try:
        try:
            for repeats in locks:
                ref = await core.acquire(repeats[0], max(until - clock.monotonic(), 0.0))
                refs.update({lock.resource: ref for lock in repeats})
                held.append(ref.held)
                ref.held.loss.on_loss(any_lost.notify)
                if isinstance(ref.held, fixed_lock.FixedLockCore):
                    renewers.append(trace.detached(asyncio.create_task, ref.held.keep_renewed()))
            await _for_all(lock.renew(None) for lock in held if lock.is_fixed)
        finally:
            for renewer in renewers:
                renewer.cancel()
        for lock in held:
            lock.raise_if_lost()
    except (Exception, asyncio.CancelledError) as error:
        losses = [lock.loss.error(lock.what) for lock in held] if canceller.stop(error) else []
        await asyncio.shield(connection.in_background(_roll_back(held)))
        if lost := next(filter(None, losses), None):
            raise lost from None
        raise
    canceller.stop(None)
    return refs


async def _roll_back(locks: list[LockCore]) -> None:
    await asyncio.gather(*(lock.release() for lock in locks), return_exceptions=True)


async def _for_all(calls: Iterable[Awaitable[object]]) -> None:
    """Makes the calls concurrently, and waits for all of them. A loss takes precedence over other errors."""
    results = await asyncio.gather(*calls, return_exceptions=True)
    if errors := [result for result in results if isinstance(result, BaseException)]:
        raise next((error for error in errors if isinstance(error, LeaseLost)), errors[0])


class GroupCore(LossState):
    """The first loss among the locks. It keeps no ``HandleRef``, so dropping the public handle ends renewal."""

    def __init__(self, refs: list[HandleRef[LockCore]]) -> None:
        super().__init__()
        self.locks = [ref.mark_delivered().held for ref in refs]
        self.is_released = False
        names = [lock.resource for lock in self.locks[:_MAX_NAMES_IN_MESSAGE]]
        self.what = f"the lock group {names}" + (f" and {len(refs) - len(names)} more" if refs[len(names) :] else "")
        for lock in self.locks:
            lock.loss.on_loss(self._lose)

    @property
    def loss(self) -> Loss | None:
        return self._loss or next(filter(None, (lock.loss.loss for lock in self.locks)), None)

    def _lose(self, loss: Loss) -> None:
        if self.is_notified:
            return
        if loss is not CLOSED:
            for lock in self.locks:
                lock.leave()
        self.notify(loss)

    async def renew(self, lease: Duration | None) -> None:
        self._raise_if_lost_while_held()
        calls = await self.race(_for_all(lock.renew(lease) for lock in self.locks))
        # After one loss, the other locks report only that they were left.
        self._raise_if_lost_while_held()
        calls.result()

    def _raise_if_lost_while_held(self) -> None:
        if (self.is_notified or not self.is_released) and (lost := self.error(self.what)):
            raise lost

    async def release(self) -> None:
        self.is_released = True
        if (lost := self.error(self.what)) and lost.loss is not CLOSED:
            self._lose(lost.loss)
            raise lost
        await _for_all(lock.release() for lock in self.locks)


class GroupHandle:
    """The part of a lock group's API that both clients share."""

    def __init__(self, core: Core, refs: Refs) -> None:
        self._core, self._refs = core, list(dict.fromkeys(refs.values()))
        self._group = GroupCore(self._refs)
        self.fencing_tokens = {name: ref.held.fencing_token for name, ref in refs.items()}
        """The fencing token under each name as it was given. Tokens of different resources are not comparable."""

    def raise_if_lost(self) -> None:
        """Raises :class:`LeaseLost` if any lock is lost."""
        if error := self._group.error(self._group.what):
            raise error

    def _cleanup(self) -> CoroutineFactory[None] | None:
        is_owner = self._refs and self._refs[0].held.is_owner_process()
        return self._group.release if is_owner and not self._group.is_released else None
