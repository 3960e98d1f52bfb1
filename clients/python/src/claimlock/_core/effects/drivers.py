"""Adapts database drivers. They are recognised by the name of a base class, so their packages are not required."""

import re
import sys
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import cache, lru_cache
from typing import Any

from ...errors import UsageError
from ..util import deferred
from .asyncpg_guard import AsyncpgGuard, ExecutorGuard
from .pools import AsyncpgPool, Pool, PsycopgPool, SqlalchemyPool
from .rollback_guard import PsycopgGuard, RollbackGuard, SqlalchemyGuard
from .routing_guard import DjangoGuard, SessionGuard


@dataclass(frozen=True)
class Driver:
    query: Callable[[Any, str, Sequence[str]], Any]
    guard: Callable[[Any], Any] = RollbackGuard
    is_async: bool = False
    pool: type[Pool] | None = None
    """If set, ``query`` takes one of the pool's connections, and commits. ``fence``'s SQL cannot detect that."""
    spare: Callable[[Any], object] | None = None
    """Returns a database for late writes. A single connection has none, because it belongs to the handler."""
    is_session: bool = False
    """Whether writes are buffered until ``flush()``."""
    is_executor: bool = False


def find(db: object, *, is_async: bool, needs_transaction: bool) -> Driver:
    """Raises ``UsageError`` for the wrong kind of connection."""
    cls: type = db.__class__
    driver = _driver_of(cls)
    if driver is None:
        raise UsageError(
            f"{cls.__module__}.{cls.__name__} is not a supported PostgreSQL connection: pass one from psycopg 3, "
            "asyncpg, SQLAlchemy or Django, or implement claimlock.Executor"
        )
    if driver.is_async != is_async:
        kind, switch = ("asynchronous", "as_async") if driver.is_async else ("blocking", "as_sync")
        raise UsageError(f"{cls.__name__} needs the {kind} API: use {switch}() on the client or the request's handle")
    if driver.pool and needs_transaction:
        raise UsageError(f"once and fence need an open transaction, but {cls.__name__} is a pool")
    if driver.is_executor and getattr(db, "is_pool", False) is True:
        return replace(driver, spare=_itself)
    if driver.pool is SqlalchemyPool and SqlalchemyPool.is_single_connection(db):
        return replace(driver, spare=None)
    return driver


def shared(db: Any, *, is_async: bool) -> object:
    """What several threads or tasks can use at once in place of ``db``. Raises ``UsageError`` for a connection."""
    spare = find(db, is_async=is_async, needs_transaction=False).spare
    if spare is _DjangoSpare:
        from django.db import connections
        from django.utils.connection import ConnectionProxy

        return ConnectionProxy(connections, db.alias)
    if spare is None:
        raise UsageError(
            f"a resumer needs a pool, but {type(db).__name__} may be a single connection; "
            "an executor that uses a pool needs the attribute is_pool = True"
        )
    return db


def close_thread_connections() -> None:
    """Django opens connections for each thread, and closes them only at the end of a request."""
    if "django.db" in sys.modules and sys.modules["django.conf"].settings.configured:
        sys.modules["django.db"].connections.close_all()


def diagnose(error: BaseException) -> tuple[str, str]:
    """The SQLSTATE, or empty, and the database's message. SQLAlchemy, Django and executors wrap the driver's error."""
    chain = [error]
    while (cause := chain[-1].__cause__) is not None and cause not in chain:
        chain.append(cause)
    for each in reversed(chain):
        if state := getattr(each, "sqlstate", None) or getattr(each, "pgcode", None):
            return state, str(each).partition("\n")[0]
    return "", ""


def sqlstate(error: BaseException) -> str:
    return diagnose(error)[0]


def is_database_error(error: Exception) -> bool:
    """False for an exception that a signal handler raised during a statement, such as Celery's soft time limit."""
    is_drivers = type(error).__module__.startswith(("psycopg", "asyncpg", "sqlalchemy"))
    return is_drivers or bool(sqlstate(error)) or isinstance(error, OSError)


@lru_cache(maxsize=64)
def _driver_of(cls: type) -> Driver | None:
    if query := getattr(cls, "query_text", None):
        is_async = deferred.is_async(query)
        guard = ExecutorGuard if is_async else RollbackGuard
        return Driver(lambda db, *args: db.query_text(*args), guard, is_async=is_async, is_executor=True)
    names = (f"{base.__module__.partition('.')[0]}.{base.__name__}" for base in cls.__mro__)
    return next((_DRIVERS[name] for name in names if name in _DRIVERS), None)


def _itself(db: object) -> object:
    return db


@cache
def _with_placeholders(statement: str, placeholder: str) -> str:
    return re.sub(r"\$(\d)", placeholder, statement)


def _require_postgresql(product: str) -> None:
    if product != "postgresql":
        raise UsageError(f"once, call_once and fence need PostgreSQL, but the database is {product}")


def _first_column(cursor: object) -> Callable[[Sequence[Any]], Any]:
    """Overrides the application's row factory."""
    return lambda row: row[0]


@cache
def _for_cursor(cls: type, statement: str) -> str:
    is_raw = any(base.__name__ in ("RawCursor", "AsyncRawCursor") for base in cls.__mro__)
    return statement if is_raw else _with_placeholders(statement, "%s")


# In these adapters, a statement returns a row if it has parameters.
def _psycopg(db: Any, statement: str, parameters: Sequence[str]) -> Any:
    cursor = db.connection.cursor(row_factory=_first_column)
    cursor.execute(_for_cursor(cursor.__class__, statement), parameters)
    return cursor.fetchone() if parameters else None


async def _psycopg_async(db: Any, statement: str, parameters: Sequence[str]) -> Any:
    cursor = db.connection.cursor(row_factory=_first_column)
    await cursor.execute(_for_cursor(cursor.__class__, statement), parameters)
    return await cursor.fetchone() if parameters else None


def _committing(connection: Any) -> Any:
    """A pool's connection commits or rolls back, and stays open. The pool ends a transaction that it has begun."""
    return nullcontext() if connection.info.transaction_status else connection


def _psycopg_pooled(connection: Any, statement: str, parameters: Sequence[str]) -> Any:
    with _committing(connection):
        return _psycopg(connection, statement, parameters)


async def _psycopg_pooled_async(connection: Any, statement: str, parameters: Sequence[str]) -> Any:
    async with _committing(connection):
        return await _psycopg_async(connection, statement, parameters)


async def _asyncpg(connection: Any, statement: str, parameters: Sequence[str]) -> Any:
    rows = await connection.fetch(statement, *parameters)
    return rows[0][0] if parameters else None


def _sqlalchemy(connection: Any, statement: str, parameters: Sequence[str]) -> Any:
    from sqlalchemy import text

    _require_postgresql(connection.dialect.name)
    values = {f"p{number}": value for number, value in enumerate(parameters, 1)}
    result = connection.execute(text(_with_placeholders(statement, r":p\1")), values)
    return result.scalar_one() if parameters else None


async def _sqlalchemy_async(connection: Any, statement: str, parameters: Sequence[str]) -> Any:
    return await connection.run_sync(_sqlalchemy, statement, parameters)


def _session(session: Any, statement: str, parameters: Sequence[str]) -> Any:
    return _sqlalchemy(session.connection(), statement, parameters)


async def _session_async(session: Any, statement: str, parameters: Sequence[str]) -> Any:
    return await _sqlalchemy_async(await session.connection(), statement, parameters)


def _sqlalchemy_pooled(connection: Any, statement: str, parameters: Sequence[str]) -> Any:
    try:
        value = _sqlalchemy(connection, statement, parameters)
        connection.commit()
    except BaseException:
        try:
            connection.rollback()
        except Exception as error:
            # After a signal, the statement is still running. This error must not replace the signal's.
            connection.invalidate(error)
        raise
    return value


async def _sqlalchemy_pooled_async(connection: Any, statement: str, parameters: Sequence[str]) -> Any:
    return await connection.run_sync(_sqlalchemy_pooled, statement, parameters)


def _django(connection: Any, statement: str, parameters: Sequence[str]) -> Any:
    _require_postgresql(connection.vendor)
    with connection.cursor() as cursor:
        cursor.execute(_with_placeholders(statement, "%s"), parameters)
        return cursor.fetchone()[0] if parameters else None


class _DjangoSpare:
    """Opens a connection with the same settings for each late write, because Django has no pool to pass."""

    def __init__(self, connection: Any) -> None:
        self._copy = connection.copy

    def query_text(self, statement: str, parameters: Sequence[str]) -> Any:
        connection = self._copy()
        try:
            connection.set_autocommit(True)
            return _django(connection, statement, parameters)
        finally:
            connection.close()


_DRIVERS = {
    "psycopg.Connection": Driver(_psycopg, PsycopgGuard),
    "psycopg.Cursor": Driver(_psycopg, PsycopgGuard),
    "psycopg.AsyncConnection": Driver(_psycopg_async, PsycopgGuard, is_async=True),
    "psycopg.AsyncCursor": Driver(_psycopg_async, PsycopgGuard, is_async=True),
    "psycopg_pool.ConnectionPool": Driver(_psycopg_pooled, pool=PsycopgPool, spare=_itself),
    "psycopg_pool.AsyncConnectionPool": Driver(_psycopg_pooled_async, is_async=True, pool=PsycopgPool, spare=_itself),
    "asyncpg.Connection": Driver(_asyncpg, AsyncpgGuard, is_async=True),
    "asyncpg.PoolConnectionProxy": Driver(_asyncpg, AsyncpgGuard, is_async=True),
    "asyncpg.Pool": Driver(_asyncpg, is_async=True, pool=AsyncpgPool, spare=_itself),
    "sqlalchemy.Connection": Driver(_sqlalchemy, SqlalchemyGuard),
    "sqlalchemy.AsyncConnection": Driver(_sqlalchemy_async, SqlalchemyGuard.of_async, is_async=True),
    "sqlalchemy.Session": Driver(_session, SessionGuard, is_session=True),
    "sqlalchemy.scoped_session": Driver(_session, SessionGuard, is_session=True),
    "sqlalchemy.AsyncSession": Driver(_session_async, SessionGuard.of_async, is_async=True, is_session=True),
    "sqlalchemy.async_scoped_session": Driver(_session_async, SessionGuard.of_async, is_async=True, is_session=True),
    "sqlalchemy.Engine": Driver(_sqlalchemy_pooled, pool=SqlalchemyPool, spare=_itself),
    "sqlalchemy.AsyncEngine": Driver(_sqlalchemy_pooled_async, is_async=True, pool=SqlalchemyPool, spare=_itself),
    "django.BaseDatabaseWrapper": Driver(_django, DjangoGuard, spare=_DjangoSpare),
    "django.ConnectionProxy": Driver(_django, DjangoGuard, spare=_DjangoSpare),
}
