"""Signals that a lease is lost."""

from collections.abc import Generator

from .errors import Loss, LossReason
from .request import Duration
lazy from ._core.handles import HandleRef
lazy from ._core.held_lock import LockCore
lazy from ._core.lease.loss import LossState

__all__ = ["AsyncLossSignal", "LossSignal"]


class _Signal:
    def __init__(self, state: LossState, lock: HandleRef[LockCore] | None = None) -> None:
        self._state = state
        # Dropping a fixed lock stops its expiry timer, which this signal still needs.
        self._fixed_lock = lock if lock and lock.held.is_fixed else None

    def is_set(self) -> bool:
        """Whether the lease is currently considered lost."""
        return self._state.loss is not None

    @property
    def loss(self) -> Loss | None:
        """The loss, if there is one."""
        return self._state.loss

    @property
    def reason(self) -> LossReason | None:
        """The reason for the loss, if any."""
        loss = self._state.loss
        return loss.reason if loss else None

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._state.loss!r})"


class LossSignal(_Signal):
    """Notifies threads that a lease is lost, like a read-only ``threading.Event``."""

    def wait(self, timeout: Duration | None = None) -> bool:
        """Waits up to ``timeout`` seconds for a loss. Returns whether the lease is lost."""
        return self._state.wait(timeout)


class AsyncLossSignal(_Signal):
    """Notifies tasks that a lease is lost: ``loss = await lock.lost``."""

    async def wait(self) -> Loss:
        """Waits until the lease is lost, and returns the loss."""
        return await self._state.wait_async()

    def __await__(self) -> Generator[object, None, Loss]:
        return self.wait().__await__()
