"""Takes a connection from the application's pool, and tells a starved pool from a busy one."""

import asyncio
import concurrent.futures
import contextvars
import sys
import threading
import time
import weakref
from collections import Counter
from functools import partial
from typing import Any

from ..util.clock import monotonic
from .coroutines import block, sleep, spawn

# In seconds.
_DEFAULT_STARVATION_TIMEOUT = 10.0
_TICK = 0.01

# What has been observed of each psycopg or SQLAlchemy pool.
_counters: weakref.WeakKeyDictionary[object, Counter[str]] = weakref.WeakKeyDictionary()


class Pool:
    """One wait for a connection."""

    limit: float | None = None
    """The pool's own time limit for a connection, in seconds."""
    timeout_error: type[Exception]

    def __init__(self, source: Any) -> None:
        self._source = source

    def open(self) -> Any:
        """The driver's context manager for a connection."""
        raise NotImplementedError

    def has_moved(self) -> bool:
        """Whether the pool has made progress since the previous call."""
        raise NotImplementedError

    def is_connecting(self) -> bool:
        """Whether the pool is waiting for the database, and not for the holders of its connections."""
        raise NotImplementedError

    def is_full(self) -> bool:
        """Whether a request would wait for a holder. Only a blocking pool needs this."""
        raise NotImplementedError

    def is_in_transaction(self, connection: Any) -> bool:
        """Whether the application's hook has begun a transaction on it, as for a tenant's ``SET LOCAL``."""
        return False

    async def acquire(self, timeout: float | None, default: float | None, *, is_async: bool) -> tuple[Any, Any]:
        """Returns a connection, and the context manager to exit afterwards.

        After ``timeout`` seconds of starvation, it raises the pool's own timeout error, with a different message.
        Without that option of the application, ``default`` or else the pool's own limit applies.
        """
        seconds = timeout or default or (_DEFAULT_STARVATION_TIMEOUT if self.limit is None else self.limit)
        is_inline = self.limit is not None and self.limit <= seconds
        if not (is_inline or is_async or timeout):
            # The pool's hooks may read thread-local state, so only the option moves them to another thread.
            self._wait_for_progress(seconds)
            is_inline = True
        return await self._wait(seconds, is_inline, is_async)

    def _wait_for_progress(self, timeout: float) -> None:
        """Polls, because a wait in the pool's queue ends only at its own limit. A busy pool needs a place in it."""
        started_at = moved_at = monotonic()
        while self.is_full():
            if self.has_moved():
                moved_at = monotonic()
                if self.limit is not None or moved_at - started_at > timeout:
                    return
            elif monotonic() - moved_at > timeout:
                raise self._starved(timeout)
            time.sleep(_TICK)

    def _starved(self, timeout: float) -> Exception:
        return self.timeout_error(
            f"pool starvation: no connection was taken or returned for {timeout:g} s, as when every "
            "handler holds one and waits for another; give call_once a separate pool"
        )

    async def _wait(self, timeout: float, is_inline: bool, is_async: bool) -> tuple[Any, Any]:
        request: _Request | None = None
        moved_at = monotonic()
        try:
            while True:
                timed_out = None
                try:
                    if is_inline:
                        return await self.take(is_async)
                    request = request or _Request(self, is_async)
                    if await request.wait(timeout / 4):
                        done, request = request, None
                        return done.result()
                except self.timeout_error as error:
                    timed_out = error
                    await sleep(_TICK, is_async=is_async)
                if self.has_moved():
                    moved_at = monotonic()
                elif self.is_connecting():
                    if timed_out:
                        raise timed_out
                    moved_at = monotonic()
                elif monotonic() - moved_at >= timeout:
                    raise self._starved(timeout) from timed_out
        finally:
            if request:
                request.abandon()

    async def take(self, is_async: bool) -> tuple[Any, Any]:
        manager = self.open()
        return await manager.__aenter__() if is_async else manager.__enter__(), manager


async def release(manager: Any, error: BaseException | None, *, is_async: bool) -> None:
    """Returns a connection to its pool. This is much cheaper than an ``AsyncExitStack``."""
    details = (type(error), error, error.__traceback__) if error else (None, None, None)
    if is_async:
        await manager.__aexit__(*details)
    else:
        manager.__exit__(*details)


class _Request:
    """Keeps a position in the pool's queue, in another task or thread, while the caller checks for progress."""

    _future: Any

    def __init__(self, pool: Pool, is_async: bool) -> None:
        self._is_async = is_async
        if is_async:
            self._future = spawn(pool.take(True))
        else:
            self._future = concurrent.futures.Future()
            self._future.set_running_or_notify_cancel()
            take = partial(contextvars.copy_context().run, self._take, pool)
            threading.Thread(target=take, name="claimlock-pool", daemon=True).start()

    def _take(self, pool: Pool) -> None:
        try:
            self._future.set_result(block(pool.take(False)))
        except Exception as error:
            self._future.set_exception(error)

    async def wait(self, seconds: float) -> bool:
        if self._is_async:
            await asyncio.wait([self._future], timeout=seconds)
        else:
            concurrent.futures.wait([self._future], timeout=min(seconds, threading.TIMEOUT_MAX))
        return bool(self._future.done())

    def result(self) -> tuple[Any, Any]:
        connection, manager = self._future.result()
        return connection, manager

    def abandon(self) -> None:
        """A connection that still arrives is released unused."""
        self._future.cancel()
        self._future.add_done_callback(self._release)

    def _release(self, future: Any) -> None:
        if not future.cancelled() and future.exception() is None:
            (spawn if self._is_async else block)(release(self.result()[1], None, is_async=self._is_async))


class PsycopgPool(Pool):
    def __init__(self, source: Any) -> None:
        super().__init__(source)
        self.limit, self.timeout_error = source.timeout, sys.modules["psycopg_pool"].PoolTimeout
        # Only a null pool can have this size. It means no limit, so a request waits for nothing but the database.
        self._is_unlimited: bool = source.max_size == 0
        self._seen = _counters.get(source) or _counters.setdefault(source, Counter())
        self._served = self._observe()

    def open(self) -> Any:
        return self._source.connection()

    def _observe(self) -> int:
        """Returns the number of requests served, and notes whether the latest attempt to connect has failed."""
        stats, seen = self._source.get_stats(), self._seen
        # A counter is missing until it is first incremented.
        failed = stats.get("connections_errors", 0)
        opened = stats.get("connections_num", 0) - failed
        if opened > seen["opened"] or failed > seen["failed"]:
            seen["is_failing"] = opened <= seen["opened"]
        seen["opened"], seen["failed"], seen["spare"] = opened, failed, stats["pool_max"] - stats["pool_size"]
        return int(stats.get("requests_num", 0) - stats.get("requests_errors", 0) - stats["requests_waiting"])

    def is_full(self) -> bool:
        return self._source.get_stats()["pool_available"] == 0 and not (self.is_connecting() or self._source.closed)

    def has_moved(self) -> bool:
        before, self._served = self._served, self._observe()
        return self._served > before and not self._is_unlimited

    def is_connecting(self) -> bool:
        return self._is_unlimited or self._seen["is_failing"] > 0 or self._seen["spare"] > 0

    def is_in_transaction(self, connection: Any) -> bool:
        return bool(connection.info.transaction_status)


class SqlalchemyPool(Pool):
    def __init__(self, source: Any) -> None:
        from sqlalchemy import QueuePool, event, exc

        super().__init__(source)
        pool = source.pool
        # Other pool classes never wait for a holder.
        self.limit = pool.timeout() if isinstance(pool, QueuePool) else 0.0
        self.timeout_error = exc.TimeoutError
        new: Counter[str] = Counter()
        seen = self._seen = _counters.setdefault(pool, new)
        if seen is new:
            # A full pool moves only after a checkin. Adding a listener fails the event's running listeners, and those
            # of "checkout" often wait for a statement.
            event.listen(pool, "checkin", lambda *_: seen.update(moves=1))
        self._moves = seen["moves"]

    @staticmethod
    def is_single_connection(engine: Any) -> bool:
        from sqlalchemy import StaticPool

        return isinstance(engine.pool, StaticPool)

    def is_full(self) -> bool:
        pool = self._source.pool
        # No public API returns max_overflow.
        return bool(pool._max_overflow >= 0 and pool.checkedout() >= pool.size() + pool._max_overflow)

    def open(self) -> Any:
        return self._source.connect()

    def has_moved(self) -> bool:
        before, self._moves = self._moves, self._seen["moves"]
        return self._moves != before

    def is_connecting(self) -> bool:
        return bool(self._source.pool.checkedout() < self._source.pool.size())

    def is_in_transaction(self, connection: Any) -> bool:
        driver = getattr(connection, "sync_connection", connection).connection.driver_connection
        if hasattr(driver, "is_in_transaction"):
            return bool(driver.is_in_transaction())
        return bool(getattr(getattr(driver, "info", None), "transaction_status", False))


class AsyncpgPool(Pool):
    timeout_error = TimeoutError

    def __init__(self, source: Any) -> None:
        super().__init__(source)
        self._uses = self._current_uses()

    def open(self) -> Any:
        return self._source.acquire()

    def _current_uses(self) -> list[object]:
        # asyncpg has no counters or events. Each acquisition gets a new future.
        return [holder._in_use for holder in self._source._holders]

    def has_moved(self) -> bool:
        before, self._uses = self._uses, self._current_uses()
        return self._uses != before

    def is_connecting(self) -> bool:
        return bool(self._source.get_size() < self._source.get_max_size())
