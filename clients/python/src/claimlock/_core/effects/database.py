"""Runs a step's statements on the application's connection or pool, and maps their errors."""

import asyncio
import json
import logging
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import Any

from ...errors import ClaimlockError, InFlight, LeaseLost, Loss, LossReason, Mismatch, UsageError
from ..util import deferred
from . import drivers, watchdog
from .coroutines import block, linger, spawn
from .pools import AsyncpgPool, Pool, release
from .step_log import RETRY_AFTER

LOCK_NOT_AVAILABLE = "55P03"
_TRANSIENT = ("08", "40", "53", "55", "57", "58", "25006")
GRACE = 0.5
"""Seconds for which a statement may delay a cancellation or an error."""
DEADLOCK_TIMEOUT = 60.0
"""Seconds after which a write stops waiting for a starved pool, because its own handler may hold the connection."""

_log = logging.getLogger("claimlock")


class Database:
    """A connection, a pool or an executor."""

    def __init__(self, source: Any, *, is_async: bool, needs_transaction: bool = False) -> None:
        self.driver = drivers.find(source, is_async=is_async, needs_transaction=needs_transaction)
        # A scoped session would give another task a different session.
        self.source = source() if self.driver.is_session and callable(source) else source
        # A single connection and a transaction belong to the application, so they are never closed.
        is_pool = bool(self.driver.pool or self.driver.is_executor)
        if watchdog.is_watching(is_pool=is_pool) and self.driver.spare and not needs_transaction:
            if self.driver.pool:
                watchdog.watch_checks(source, is_async=is_async)
            self.driver = replace(self.driver, query=partial(self._watched, self.driver.query))

    def _watched(self, query: Callable[..., Any], connection: Any, statement: str, parameters: Sequence[str]) -> Any:
        is_async, is_run = self.driver.is_async, "claimlock_take" not in statement
        send = partial(query, connection, statement, parameters)
        work = watchdog.watch(connection, send, source=self.source, is_async=is_async, is_run=is_run)
        return work if is_async else block(work)

    async def invoke(self, function: Callable[..., Any], *args: object) -> Any:
        value = function(*args)
        return await deferred.resolve(value) if self.driver.is_async else value

    def connect(self, starvation_timeout: float | None, default: float | None = None) -> _Connected:
        """A pool's statements need this context manager. Each of them is committed. See ``Pool.acquire``."""
        return _Connected(self, starvation_timeout, default)

    async def query(self, statement: str, *parameters: str, is_step: bool = True) -> Any:
        try:
            text = await self.invoke(self.driver.query, self.source, statement, parameters)
        except Exception as error:
            if translated := _translate(error, is_step):
                raise translated from error
            raise
        if not parameters or text == "{}":
            return None
        reply = json.loads(text)
        if warning := reply.get("warning"):
            _log.warning("%s", warning)
        if failure := reply.get("error"):
            _log.error("%s", failure)
        return reply

    async def commit(self, statement: str, *parameters: str) -> Any:
        """Runs a statement in a transaction of its own, with the pool's default starvation timeout."""

        async def send() -> Any:
            async with self.connect(None) as connection:
                return await connection.query(statement, *parameters)

        return await self.isolate(send())

    async def isolate[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Runs statements in their own task, which is cancelled at most once, so that the driver can clean up.

        A single connection gets a moment to finish first. Cancelling may close it, and there is no other to write on.
        """
        if not self.driver.is_async:
            return await work
        task = spawn(work)
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            await linger(task, 0 if self.driver.pool else GRACE)
            task.cancel()
            raise
        return task.result()


class _Connected:
    """A class, because a generator-based context manager would add to the cost of every statement."""

    _manager: Any = None

    def __init__(self, db: Database, *timeouts: float | None) -> None:
        self._db, self._timeouts, self._is_async = db, timeouts, db.driver.is_async

    async def __aenter__(self) -> Database:
        db = self._db
        if db.driver.pool is None:
            return db
        pool, connected = db.driver.pool(db.source), Database.__new__(Database)
        connected.driver, connected.source = db.driver, await self._acquire(pool)
        try:
            if not pool.is_in_transaction(connected.source):
                return connected
        except BaseException as error:
            await self.__aexit__(None, error, None)
            raise
        # What the application has set up ends with the first commit, so each statement takes its own connection.
        await self.__aexit__(None, None, None)
        connected.driver, connected.source = replace(db.driver, query=self._query_on_own_connection), pool
        return connected

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        manager, self._manager = self._manager, None
        if manager is None:
            return
        releasing = partial(release, manager, error, is_async=self._is_async)
        if self._db.driver.pool is AsyncpgPool and watchdog.is_watching():
            # Only this pool sends a statement before it takes a connection back.
            await watchdog.watch(self._connection, releasing, source=self._db.source, is_async=True)
        else:
            await releasing()

    async def _acquire(self, pool: Pool) -> Any:
        self._connection, self._manager = await pool.acquire(*self._timeouts, is_async=self._is_async)
        return self._connection

    def _query_on_own_connection(self, pool: Pool, statement: str, parameters: Sequence[str]) -> Any:
        async def send() -> Any:
            async with AsyncExitStack() as held:
                held.push_async_exit(self.__aexit__)
                return await self._db.invoke(self._db.driver.query, await self._acquire(pool), statement, parameters)

        return send() if self._is_async else block(send())


def is_transient(error: BaseException) -> bool:
    """Whether a statement with this error may have taken effect, or may succeed later."""
    if not isinstance(error, Exception):
        return True
    state = drivers.sqlstate(error)
    return state.startswith(_TRANSIENT) if state else not isinstance(error, ClaimlockError)


def _translate(error: Exception, is_step: bool) -> Exception | None:
    state, message = drivers.diagnose(error)
    match state:
        case "CL010":
            return Mismatch(f"{message}: use a new key for a new request")
        case "55P03" if is_step:
            return InFlight(f"another attempt is using the step: {message}", retry_after=RETRY_AFTER)
        case "CL012":
            return LeaseLost(message, loss=Loss(LossReason.TAKEN_OVER, message))
        case "CL011" | "CL013":
            return UsageError(message)
        case "25P01":
            return UsageError("fence needs an open transaction, not an autocommit connection")
        case "42883" | "42P01":
            return UsageError(f"{message}: apply the output of `claimlock schema` to this database")
    return None
