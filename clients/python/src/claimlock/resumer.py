"""Background resumers, as specified in ``docs/internals/step-protocol.md``."""

import asyncio
import atexit
import contextlib
import contextvars
import json
import logging
import os
import threading
from collections.abc import Callable, Iterable
from typing import Any

from ._core import trace
from ._core.effects import drivers, watchdog
from ._core.effects.coroutines import block, spawn
from ._core.effects.database import Database
from ._core.effects.resumable import resume_taken
from ._core.effects.steps import VERSION_CHECK
from ._core.util import durations
from ._core.util.clock import monotonic
from .errors import UsageError
from .request import Duration
from .resumable import Resumable

__all__ = ["AsyncResumer", "Resumer"]

# In seconds.
_POLL_INTERVAL = 5.0
_FULL_AFTER = 15.0
_FULL_REPEAT = 60.0

_log = logging.getLogger("claimlock")


class _BaseResumer:
    _is_async: bool

    def __init__(
        self,
        db: object,
        functions: Iterable[Resumable[Any, Any]],
        *,
        concurrency: int = 8,
        stop_timeout: Duration = 20.0,
    ) -> None:
        definitions = [function._definition for function in functions]
        self._definitions = {each.name: each for each in definitions}
        if not definitions or len(self._definitions) < len(definitions):
            raise UsageError("a resumer needs at least one function, and each must have its own name")
        if any(each.is_async != self._is_async for each in definitions):
            raise UsageError("use AsyncResumer for `async def` functions, and Resumer for the others")
        self._concurrency, self._stop_timeout = concurrency, durations.seconds(stop_timeout)
        if concurrency < 1 or self._stop_timeout < 0:
            raise UsageError(
                f"concurrency must be positive and stop_timeout not negative: {concurrency}, {stop_timeout}"
            )
        with watchdog.resuming():
            self._db = Database(drivers.shared(db, is_async=self._is_async), is_async=self._is_async)
        self._interval = min(_POLL_INTERVAL, *(each.delay_ms / 1000 for each in definitions))
        self._running: dict[str, Any] = {}
        """The thread or task for each run's ticket."""
        self._started: dict[str, tuple[dict[str, Any], float]] = {}
        """The function and the start time for each ticket. Only the dispatcher uses it."""
        self._warn_at = 0.0
        self._dispatcher: Any = None
        self._is_stopping = False
        self._wake: Any = asyncio.Event() if self._is_async else threading.Event()

    def _require_unused(self) -> None:
        if self._dispatcher or self._is_stopping:
            raise UsageError("a resumer can be started only once")

    def _spawn(self, reply: dict[str, Any]) -> None:
        """Starts ``_run``, and adds it to ``_running`` before it can end."""
        raise NotImplementedError

    async def _poll(self) -> float:
        """Returns the time until the next poll. After a slow one, that is 0."""
        next_at = monotonic() + self._interval
        with watchdog.resuming():
            await self._start_due()
        self._started = {ticket: run for ticket, run in self._started.items() if ticket in self._running}
        if len(self._started) >= self._concurrency and (now := monotonic()) >= self._warn_at:
            self._warn_at = now + _FULL_REPEAT
            _log.warning(
                "the resumer is full, and starts no other function: all %d places have runs that may be waiting "
                "for a lock, a provider or a dead database connection: %s",
                self._concurrency,
                ", ".join(
                    f"{step['function']} {step['id']} for {now - at:.0f} s" for step, at in self._started.values()
                ),
            )
        return max(next_at - monotonic(), 0)

    async def _start_due(self) -> None:
        self._wake.clear()
        try:
            while not self._is_stopping and len(self._running) < self._concurrency:
                names, tickets = json.dumps(list(self._definitions)), json.dumps(list(self._running))
                reply = await self._db.commit(f"SELECT claimlock_take_any($1, $2) {VERSION_CHECK}", names, tickets)
                if reply["action"] == "none":
                    return
                self._started[reply["ticket"]] = reply["step"], monotonic()
                self._warn_at = max(self._warn_at, monotonic() + _FULL_AFTER)
                self._spawn(reply)
        except Exception as error:
            _log.error("the resumer cannot start the functions that are due, and will try again: %r", error)

    async def _run(self, reply: dict[str, Any]) -> None:
        try:
            with watchdog.resuming():
                if not await self._resume(reply):
                    await self._db.commit("SELECT claimlock_postpone($1)", reply["ticket"])
        except Exception as error:
            _log.warning("the resumer could not report the failure of function %s: %r", reply["step"]["id"], error)
        finally:
            del self._running[reply["ticket"]]
            self._wake.set()

    async def _resume(self, reply: dict[str, Any]) -> bool:
        interruption = asyncio.CancelledError if self._is_async else SystemExit
        try:
            return await resume_taken(self._db, self._definitions[reply["step"]["function"]], reply)
        except interruption as error:
            if self._is_stopping:
                raise
            # It has ended only this task or thread, so it is a failure like any other.
            _log.warning("resuming function %s was interrupted: %r", reply["step"]["id"], error)
            return False

    def _has_stopped(self) -> bool:
        if self._running:
            _log.warning("the resumer has stopped waiting for %d functions, which stay unfinished", len(self._running))
        return not self._running


class Resumer(_BaseResumer):
    """Finishes the functions that are due, in background threads. It needs no Claimlock server.

    Use it as a context manager, or call :meth:`start`. Failures are logged, and never end it.

    Args:
        db: a pool as for ``call_once``, or a Django connection.
        concurrency: the most functions that run at once.
        stop_timeout: how long :meth:`stop` waits for them.
    """

    _is_async = False

    def start(self) -> Resumer:
        """Returns at once. The resumer runs until :meth:`stop`, which is also called when the interpreter exits."""
        self._require_unused()
        self._pid, self._dispatcher = os.getpid(), self._thread(self._dispatch)
        self._dispatcher.start()
        atexit.register(self.stop)
        return self

    def stop(self) -> bool:
        """Starts no further function, and waits for the running ones. Returns whether they all ended in time."""
        if self._dispatcher is None or self._pid != os.getpid():
            return True
        atexit.unregister(self.stop)
        self._is_stopping, deadline = True, monotonic() + self._stop_timeout
        self._wake.set()
        self._dispatcher.join(min(self._stop_timeout, threading.TIMEOUT_MAX))
        for thread in list(self._running.values()):
            if thread.is_alive():
                thread.join(min(deadline - monotonic(), threading.TIMEOUT_MAX))
        return self._has_stopped()

    def __enter__(self) -> Resumer:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _thread(self, work: Callable[[], None]) -> threading.Thread:
        # Each has an empty context. In a copy of the starter's, all runs could share one Flask-SQLAlchemy session.
        run = contextvars.Context().run
        return threading.Thread(target=run, args=[work], name="claimlock-resumer", daemon=True)

    def _dispatch(self) -> None:
        while not self._is_stopping:
            pause = self._complete(self._poll())
            if not self._is_stopping:
                self._wake.wait(pause)

    def _spawn(self, reply: dict[str, Any]) -> None:
        thread = self._running[reply["ticket"]] = self._thread(lambda: self._complete(self._run(reply)))
        try:
            thread.start()
        except RuntimeError:
            del self._running[reply["ticket"]]
            raise

    def _complete(self, work: Any) -> Any:
        try:
            return block(work)
        finally:
            with contextlib.suppress(Exception):
                drivers.close_thread_connections()


class AsyncResumer(_BaseResumer):
    """The counterpart of :class:`Resumer` for ``async def`` functions, which it runs as tasks."""

    _is_async = True

    def start(self) -> AsyncResumer:
        """Returns at once. It needs a running event loop, and :meth:`stop` before that loop ends."""
        self._require_unused()
        self._dispatcher = trace.detached(spawn, self._dispatch())
        return self

    async def stop(self) -> bool:
        """See :meth:`Resumer.stop`. It cancels the functions that have not ended in time."""
        if self._dispatcher is None:
            return True
        self._is_stopping, deadline = True, monotonic() + self._stop_timeout
        self._wake.set()
        try:
            await asyncio.wait([self._dispatcher], timeout=self._stop_timeout)
            if self._running:
                await asyncio.wait(self._running.values(), timeout=max(deadline - monotonic(), 0))
            return self._has_stopped()
        finally:
            for task in [self._dispatcher, *self._running.values()]:
                task.cancel()

    async def __aenter__(self) -> AsyncResumer:
        return self.start()

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def _dispatch(self) -> None:
        while not self._is_stopping:
            pause = await self._poll()
            if not self._is_stopping:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._wake.wait(), pause)

    def _spawn(self, reply: dict[str, Any]) -> None:
        self._running[reply["ticket"]] = spawn(self._run(reply))
