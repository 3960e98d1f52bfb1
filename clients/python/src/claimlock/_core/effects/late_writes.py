"""Retries the statements that record what only this process knows, after their ``call_once`` has ended.

Thread-safe. The retries run where the driver can be used: in a task on the caller's loop, or in a thread.
"""

import asyncio
import contextvars
import logging
import os
import threading
from collections import deque
from functools import partial
from typing import TYPE_CHECKING

from .. import runtime
from .coroutines import backoff, block, sleep, spawn
from .database import DEADLOCK_TIMEOUT, Database, is_transient

if TYPE_CHECKING:
    from ..connection import Connection

# In seconds. A restart leaves a pool full of dead connections, and each try discards only one.
_MAX_BACKOFF = 1.0
GIVE_UP_AFTER = 600.0

_log = logging.getLogger("claimlock")
_lock = threading.RLock()
_by_reference: dict[str, list[LateWrite]] = {}
# The writes that are being retried, for each pool. Each queue has one worker.
_queues: dict[object, deque[LateWrite]] = {}


class Process:
    """Owns the write of a resumer, which has no client. At exit, it reports the write without waiting for it."""

    def __init__(self) -> None:
        self.runtime = runtime.current()
        self.runtime.close_at_exit(self)

    def start_closing(self) -> None:
        for write in of_client(self):
            write.give_up("the process exited")

    def finish_closing(self) -> None:
        pass


type Owner = Connection | Process


class LateWrite:
    """Kept from its creation until it succeeds, fails permanently or expires, or its client closes."""

    def __init__(self, client: Owner, reference: str, statement: tuple[str, ...], invocation: str = "") -> None:
        """``statement`` includes its parameters. Only a withdrawal has an ``invocation``."""
        self.client = client
        self.is_done = self.is_retried = self.was_tried = False
        self._reference, self._statement, self._invocation = reference, statement, invocation
        self._was_reported = False
        with _lock:
            _by_reference.setdefault(reference, []).append(self)
        client.runtime.worker.call_later(GIVE_UP_AFTER, partial(self.give_up, "ten minutes passed"))

    async def send(self, db: Database) -> None:
        """Tries once. Raises only a cancellation or an interrupt."""
        try:
            async with db.connect(None, DEADLOCK_TIMEOUT) as connection:
                await connection.query(*self._statement)
            self.finish()
        except Exception as error:
            if not is_transient(error):
                self.give_up(repr(error))
        self.was_tried = True

    def finish(self) -> None:
        with _lock:
            self.is_done = True
            if others := [each for each in _by_reference.pop(self._reference, ()) if each is not self]:
                _by_reference[self._reference] = others

    def give_up(self, reason: str) -> None:
        self._report(reason)
        self.finish()

    def _report(self, reason: str) -> None:
        if self.is_done or self._was_reported:
            return
        self._was_reported = True
        if self._invocation:
            _log.error(
                "a call was not sent, but could not be marked as unsent (%s); if it is still pending, run: "
                "SELECT claimlock_resolve_unsent('%s', '%s');",
                *(reason, self._reference, self._invocation),
            )
        else:
            _log.warning("the result of call %s was not recorded (%s); a retry looks it up", self._reference, reason)

    def retry_in_background(self, db: Database) -> None:
        if self.is_done or self.is_retried:
            return
        if db.driver.spare is None:
            return self._report("call_once was given a single connection, or an executor without is_pool = True")
        is_async = db.driver.is_async
        self._db = Database(db.driver.spare(db.source), is_async=is_async)
        # An executor or a pool's listener may choose its tenant by a context variable.
        self._context = contextvars.copy_context()
        # An executor is often created for each request, over a shared pool.
        pool = id(self._db.source) if db.driver.pool else type(self._db.source)
        key = pool, asyncio.get_running_loop() if is_async else None
        with _lock:
            self.is_retried = True
            if key in _queues:
                return _queues[key].append(self)
            _queues[key] = deque([self])
        if is_async:
            spawn(_work(key, True)).add_done_callback(partial(_stop_if_cancelled, key))
        else:
            threading.Thread(target=block, args=[_work(key, False)], name="claimlock-late-writes", daemon=True).start()

    async def retry(self) -> None:
        if self._db.driver.is_async:
            await self._context.run(spawn, self.send(self._db))
        else:
            self._context.run(block, self.send(self._db))

    def stop_retrying(self) -> None:
        self.is_retried = False
        self._report("its event loop ended")


async def _work(key: object, is_async: bool) -> None:
    queue, pauses = _queues[key], backoff(_MAX_BACKOFF)
    while True:
        with _lock:
            while queue and queue[0].is_done:
                queue.popleft()
            if not queue:
                del _queues[key]
                return
            write = queue[0]
        await write.retry()
        if not write.is_done:
            queue.rotate(-1)
            await sleep(next(pauses), is_async=is_async)


def _stop_if_cancelled(key: object, worker: asyncio.Task[None]) -> None:
    if not worker.cancelled():
        return
    with _lock:
        writes = _queues.pop(key)
    for write in writes:
        write.stop_retrying()


async def send_for(reference: str, connection: Database) -> None:
    """Sends what earlier invocations of a call have left, so that this one sees it."""
    for write in list(_by_reference.get(reference, ())):
        await write.send(connection)


def of_client(client: Owner) -> list[LateWrite]:
    with _lock:
        return [write for writes in _by_reference.values() for write in writes if write.client is client]


def _after_fork_in_child() -> None:
    """The parent's workers do not exist in the child, and the parent still sends its writes."""
    global _lock
    _lock = threading.RLock()
    _inherited.append((_by_reference.copy(), _queues.copy()))
    _by_reference.clear()
    _queues.clear()


# Keeps the parent's connections from being closed by their destructors.
_inherited: list[object] = []
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)
