"""Limits a resumer's wait for the database, because a connection can stop answering without being closed.

Cancelling is not enough: a blocking driver cannot be interrupted, and psycopg still waits for the reply.
"""

import asyncio
import logging
import socket
import threading
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any

from ..util import deferred
from .coroutines import block

# In seconds. A poll or a health check is harmless to repeat. A run's statement may carry a call's only result.
POLL_TIMEOUT = 10.0
RUN_TIMEOUT = 30.0

_is_background: ContextVar[bool | None] = ContextVar("claimlock_resumer_is_background", default=None)
_log = logging.getLogger("claimlock")


def is_watching(*, is_pool: bool = True) -> bool:
    """Django's connection is a background resumer's own. Under ``resume`` it is the caller's, and would stay broken."""
    is_background = _is_background.get()
    return is_background is not None and (is_pool or is_background)


@contextmanager
def resuming(*, is_background: bool = True) -> Iterator[None]:
    token = _is_background.set(is_background)
    try:
        yield
    finally:
        # A coroutine that is destroyed ends in another context.
        with suppress(ValueError):
            _is_background.reset(token)


async def watch(connection: Any, call: Callable[[], Any], *, source: Any, is_async: bool, is_run: bool = False) -> Any:
    """Calls ``call``, which must run only Claimlock's statements, and breaks its connection if that takes too long."""
    if hasattr(connection, "ensure_connection"):
        watch_checks(source := getattr(connection, "pool", None), is_async=False)
        connection.ensure_connection()
    with _Timer(connection, is_async, RUN_TIMEOUT if is_run else POLL_TIMEOUT) as timer:
        try:
            return await deferred.resolve(call()) if is_async else call()
        finally:
            # The pool's other connections are probably dead too. SQLAlchemy replaces them by itself.
            replace = getattr(source, "drain", None) or getattr(source, "expire_connections", None)
            if timer.has_fired and replace and connection is not source:
                await deferred.resolve(replace())


def watch_checks(pool: Any, *, is_async: bool) -> None:
    """Watches the health check of a pool that has one. No hook reveals the connection that it is checking."""
    dialect = getattr(pool, "dialect", None)
    owner, name = (dialect, "do_ping") if dialect else (pool, "_check")
    check = getattr(owner, name, None)
    if hasattr(pool, "check_connection") and not hasattr(pool, name):
        warnings.warn("a resumer cannot limit the health check of this version of psycopg_pool", stacklevel=1)
    if check is None or hasattr(check, "is_watched"):
        return

    def watched(connection: Any) -> Any:
        if not is_watching():
            return check(connection)
        if dialect:
            # SQLAlchemy calls this as a blocking function, also for an asynchronous driver.
            with _Timer(connection, is_async, POLL_TIMEOUT):
                return check(connection)
        checking = watch(connection, partial(check, connection), source=pool, is_async=is_async)
        return checking if is_async else block(checking)

    watched.is_watched = True  # type: ignore[attr-defined]
    setattr(owner, name, watched)


class _Timer:
    has_fired = False

    def __init__(self, connection: Any, is_async: bool, limit: float) -> None:
        self._connection, self._is_async, self._limit = _driver_connection(connection), is_async, limit
        # Once the block has ended, the connection may be running the application's statements.
        self._lock, self._has_ended = threading.Lock(), False

    def __enter__(self) -> _Timer:
        # In two parts, so that a process that was blocked or paused can first read a reply that has arrived.
        self._start(self._limit * 0.9, partial(self._start, self._limit * 0.1, self._fire))
        return self

    def _start(self, seconds: float, action: Callable[[], None]) -> None:
        self._timer: asyncio.TimerHandle | threading.Timer
        if self._is_async:
            self._timer = asyncio.get_running_loop().call_later(seconds, action)
        else:
            self._timer = threading.Timer(seconds, action)
            self._timer.daemon = True
            # A process at its thread limit must still record a run's result, even without a time limit.
            with suppress(RuntimeError):
                self._timer.start()

    def __exit__(self, *_: object) -> None:
        self._timer.cancel()
        with self._lock:
            self._has_ended = True

    def _fire(self) -> None:
        with self._lock, suppress(Exception):
            if self._has_ended:
                return
            self.has_fired, message = True, "a resumer's database connection has not answered for %g s; %s"
            if self._connection is None:
                _log.error(message, self._limit, "it still waits, so give the executor a time limit")
                return
            _log.warning(message, self._limit, "closing it")
            if hasattr(self._connection, "terminate"):
                self._connection.terminate()
            else:
                # Unlike the driver's close, this is safe from another thread, and wakes the one that waits.
                with socket.socket(fileno=socket.dup(self._connection.fileno())) as duplicate:
                    duplicate.shutdown(socket.SHUT_RDWR)


def _driver_connection(connection: Any) -> Any:
    """That of psycopg or asyncpg, inside one of SQLAlchemy or Django. An executor hides it."""
    if hasattr(connection, "query_text"):
        return None
    connection = getattr(connection, "sync_connection", connection)
    connection = getattr(connection, "connection", connection)
    return getattr(connection, "driver_connection", connection)
