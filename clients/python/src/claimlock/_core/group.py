"""Several locks that are acquired in order, and are released or lost together."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from ..errors import LeaseLost, Loss
from ..request import Duration, LockRequest
from .client import Core, CoroutineFactory
from .handles import HandleRef, LockCore
from .lease.cancel_on_loss import CancelOnLoss
from .lease.loss import CLOSED, LossState
from .transport import wire
from .util import clock

Resources = Iterable[str | LockRequest]
_MAX_RESOURCES = 64


def requests(resources: Resources, options: dict[str, Any]) -> list[LockRequest]:
    """Validates and sorts the resources. Code point order is the same as UTF-8 byte order."""
    if isinstance(resources, (str, bytes)):
        raise TypeError(f"expected a list of resources, got the string {resources!r}")
    locks: dict[str, LockRequest] = {}
    for each in resources:
        lock = LockRequest(each, **options) if isinstance(each, str) else each
        lock = replace(lock, **{name: getattr(lock, name, None) or value for name, value in options.items()})
        if lock.resource in locks:
            raise ValueError(f"duplicate resource {lock.resource!r}")
        if lock.token is not None or lock.hold_at_least:
            raise ValueError(f"lock_all does not support token or hold_at_least, set for {lock.resource!r}")
        locks[lock.resource] = lock
    if not 1 <= len(locks) <= _MAX_RESOURCES:
        raise ValueError(f"expected 1 to {_MAX_RESOURCES} resources, got {len(locks)}")
    return [locks[name] for name in sorted(locks)]


async def acquire(core: Core, locks: list[LockRequest], wait: Duration | None) -> list[HandleRef[LockCore]]:
    connection = core.connection()
    until = clock.monotonic() + (wire.FOREVER if wait is None else wire.seconds(wait))
    refs: list[HandleRef[LockCore]] = []
    canceller = CancelOnLoss(any_lost := LossState())
    canceller.start()
    try:
        for lock in locks:
            refs.append(await core.acquire(lock, max(until - clock.monotonic(), 0.0)))
            refs[-1].held.loss.on_loss(any_lost.notify)
            for ref in refs:
                ref.held.raise_if_lost()
    except (Exception, asyncio.CancelledError) as error:
        losses = [ref.held.loss.error(ref.held.what) for ref in refs] if canceller.stop(error) else []
        await asyncio.shield(connection.in_background(_release([ref.held for ref in refs])))
        if lost := next(filter(None, losses), None):
            raise lost from None
        raise
    canceller.stop(None)
    return refs


async def _release(locks: list[LockCore]) -> list[BaseException]:
    results = await asyncio.gather(*(lock.release() for lock in locks), return_exceptions=True)
    return [result for result in results if isinstance(result, BaseException)]


class GroupCore(LossState):
    """The first loss among the locks. It keeps no ``HandleRef``, so dropping the public handle releases them."""

    def __init__(self, refs: list[HandleRef[LockCore]]) -> None:
        super().__init__()
        self.locks = [ref.mark_delivered().held for ref in refs]
        self.is_released = False
        self.what = f"the lock group {[lock.resource for lock in self.locks]}"
        for lock in self.locks:
            lock.loss.on_loss(self._lose)

    @property
    def loss(self) -> Loss | None:
        return self._loss or next(filter(None, (lock.loss.loss for lock in self.locks)), None)

    def _lose(self, loss: Loss) -> None:
        if loss is not CLOSED:
            for lock in self.locks:
                lock.leave()
        self.notify(self._loss or loss)

    async def release(self) -> None:
        self.is_released = True
        if (lost := self.error(self.what)) and lost.loss is not CLOSED:
            self._lose(lost.loss)
            raise lost
        if errors := await _release(self.locks):
            raise next((error for error in errors if isinstance(error, LeaseLost)), errors[0])


class GroupHandle:
    """The part of a lock group's API that both clients share."""

    def __init__(self, core: Core, refs: list[HandleRef[LockCore]]) -> None:
        self._core, self._refs, self._group = core, refs, GroupCore(refs)
        self.fencing_tokens = {lock.resource: lock.fencing_token for lock in self._group.locks}
        """The fencing token of each resource. Tokens of different resources are not comparable."""

    def raise_if_lost(self) -> None:
        """Raises :class:`LeaseLost` if any lock is lost."""
        if error := self._group.error(self._group.what):
            raise error

    def _cleanup(self) -> CoroutineFactory[None] | None:
        return self._group.release if not self._group.is_released and self._refs[0].held.is_owner_process() else None
