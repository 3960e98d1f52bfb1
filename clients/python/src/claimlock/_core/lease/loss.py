"""Notifies threads and tasks that a lease is lost."""

import asyncio
from collections.abc import Callable

from ..._native import Grant
from ...errors import LeaseLost, Loss
from ...request import Duration
from .. import replies, runtime, waiting
from ..background import Cancel
from ..util.durations import FOREVER, seconds


class LossState:
    """Whether a lease is lost. Thread-safe.

    Reads also check the clock, so a process that resumes from a pause sees the expiry at once.
    """

    __slots__ = ("_grant", "is_handed_over")

    def __init__(self, grant: Grant) -> None:
        self._grant = grant
        self.is_handed_over = False
        """Whether the lease has a new holder, so that its expiry here means nothing."""

    @property
    def loss(self) -> Loss | None:
        """The loss, or None if the lease is still valid."""
        reply = self._grant.loss()
        return None if reply is None or self.is_handed_over else replies.loss(reply)

    def on_loss(self, notify: Callable[[Loss], object], loop: asyncio.AbstractEventLoop | None = None) -> Cancel:
        """Calls back once, for the current or the next loss: on the caller's ``loop``, or else on the worker."""

        def receive(reply: replies.Reply) -> None:
            notify(replies.loss(reply))

        op = self._grant.lost()
        return waiting.on_loop(loop, op, receive) if loop else runtime.current().worker.post(op, receive)

    def wait(self, timeout: Duration | None) -> bool:
        op = self._grant.lost()
        try:
            return waiting.block(op, FOREVER if timeout is None else max(seconds(timeout), 0.0)) is not None
        finally:
            op.cancel()

    async def wait_async(self) -> Loss:
        return replies.loss(await waiting.outcome_of(self._grant.lost()))

    def error(self, what: str) -> LeaseLost | None:
        """The exception to raise if the lease is lost."""
        loss = self.loss
        return None if loss is None else replies.lease_lost(what, loss)
