"""Refuses the statements of a ``once`` callback after other code has ended its transaction.

They would commit without the step's record, by autocommit or in the connection's next transaction. The callback is
recognised by its context, so other users of the connection are unaffected.
"""

import weakref
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from ...errors import UsageError

# libpq's PQTRANS_IDLE.
_IDLE = 0

active_guards: ContextVar[tuple[RollbackGuard, ...]] = ContextVar("claimlock_rollback_guards", default=())
# A SQLAlchemy transaction is still active while its ROLLBACK is awaited.
_rolling_back: weakref.WeakSet[Any] = weakref.WeakSet()


class RollbackGuard:
    """Surrounds one step. This base class serves the drivers that need no guard or allow none."""

    owners: tuple[object, ...] = ()
    """The connection and session whose statements are checked."""

    def __init__(self, tx: Any) -> None:
        pass

    def verify(self) -> None:
        """Raises unless the guard has seen the step's first statement."""

    def has_ended(self) -> bool:
        return False

    def open_check(self) -> Callable[[], bool]:
        """Returns a thread-safe check of whether the step's transaction is still open, as opposed to a later one."""
        return lambda: False

    def __enter__(self) -> RollbackGuard:
        self._token = active_guards.set((*active_guards.get(), self))
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        active_guards.reset(self._token)
        # The tasks that a failed callback leaves running stay guarded.
        if error is None:
            self.owners = ()


def check(owner: object, *event: object) -> None:
    for guard in active_guards.get():
        if owner in guard.owners and guard.has_ended():
            raise UsageError("the transaction ended while once's callback was running: await once before ending it")


class PsycopgGuard(RollbackGuard):
    def __init__(self, tx: Any) -> None:
        connection = tx.connection
        self.owners = (connection,)
        self._depth = connection._num_transactions
        self._has_begun = self._has_ended = False
        guards = _PsycopgWait.of(connection).guards
        guards.append(weakref.ref(self, guards.remove))

    def observe(self, connection: Any) -> None:
        if self._has_begun:
            is_idle = connection.pgconn.transaction_status == _IDLE
            self._has_ended |= is_idle or connection._num_transactions < self._depth
        else:
            self._has_begun = self in active_guards.get()

    def verify(self) -> None:
        if not self._has_begun:
            raise UsageError("unsupported psycopg version: statements bypass Connection.wait; upgrade claimlock")

    def has_ended(self) -> bool:
        return self._has_ended

    def open_check(self) -> Callable[[], bool]:
        return psycopg_open_check(self.owners[0])


def psycopg_open_check(connection: Any) -> Callable[[], bool]:
    wait = _PsycopgWait.of(connection)
    before = wait.idle_count
    return lambda: wait.idle_count == before and not connection.closed and connection.pgconn.transaction_status != _IDLE


class _PsycopgWait:
    """psycopg has no statement hook, but sends everything through ``wait`` while holding the connection's lock."""

    def __init__(self, connection: Any) -> None:
        self.guards: list[weakref.ref[PsycopgGuard]] = []
        self._connection: Any = weakref.ref(connection)
        self.idle_count = 0
        """The number of statements that found no transaction open."""

    @staticmethod
    def of(connection: Any) -> _PsycopgWait:
        if not isinstance(wait := connection.wait, _PsycopgWait):
            wait = connection.wait = _PsycopgWait(connection)
        return wait

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        connection = self._connection()
        self.idle_count += connection.pgconn.transaction_status == _IDLE
        for ref in self.guards.copy():
            if guard := ref():
                guard.observe(connection)
        check(connection)
        return type(connection).wait(connection, *args, **kwargs)


class SqlalchemyGuard(RollbackGuard):
    def __init__(self, tx: Any) -> None:
        from sqlalchemy import Connection, event

        connection = tx
        # SQLAlchemy ignores a listener that is already registered.
        if not isinstance(tx, Connection):
            connection = _connect(tx)
            event.listen(tx, "before_attach", check)
            event.listen(tx, "before_flush", check)
            event.listen(tx, "do_orm_execute", _check_session)
        event.listen(connection, "before_cursor_execute", check)
        event.listen(connection, "rollback", _note_rollback)
        event.listen(connection, "rollback_savepoint", _note_rollback)
        if connection.dialect.driver == "asyncpg":
            if not hasattr(connection.connection.dbapi_connection, "_execute_mutex"):
                raise UsageError("unsupported SQLAlchemy version: _execute_mutex is missing; upgrade claimlock")
            event.listen(connection, "rollback", _await_statement)
        self.owners = tx, connection
        root = connection.get_transaction() or connection.begin()
        self._transactions = root, connection.get_nested_transaction() or root

    @classmethod
    async def of_async(cls, tx: Any) -> Any:
        return await tx.run_sync(cls)

    def has_ended(self) -> bool:
        return any(each in _rolling_back or not each.is_active for each in self._transactions)

    def open_check(self) -> Callable[[], bool]:
        root = self._transactions[0]
        return lambda: root.is_active


def _connect(session: Any) -> Any:
    """A session cannot roll back while it connects, so the step would lock its row in an orphaned transaction."""
    block = session._trans_context_manager
    connection = session.connection()
    if block is not None and session._trans_context_manager is None:
        session.rollback()
        raise UsageError("the transaction ended while once was connecting: await once before ending it")
    return connection


def _check_session(state: Any) -> None:
    check(state.session)


def _note_rollback(connection: Any, *savepoint: object) -> None:
    if transaction := connection.get_nested_transaction() if savepoint else connection.get_transaction():
        _rolling_back.add(transaction)


def _await_statement(connection: Any) -> None:
    """During a statement, SQLAlchemy's asyncpg adapter fails to roll back, and pools the open transaction."""
    if connection.closed or connection.invalidated:
        return
    adapter = connection.connection.dbapi_connection
    try:
        adapter.run_async(lambda _: adapter._execute_mutex.acquire())
    except BaseException as error:
        # Cancellation skips the ROLLBACK.
        connection.invalidate(error)
        raise
    adapter._execute_mutex.release()
