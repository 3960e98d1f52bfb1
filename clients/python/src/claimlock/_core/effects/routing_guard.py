"""Detects the writes of a ``once`` callback that an ORM routes to another connection than the step's record.

They would commit separately from the record, so a retry could repeat them. Reads may go anywhere.
"""

import logging
import re
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache, partial
from typing import Any

from ...errors import UsageError
from .rollback_guard import RollbackGuard, SqlalchemyGuard, active_guards, psycopg_open_check

# A write at the start of a statement or of a WITH query, possibly after a comment.
_WRITE = re.compile(r"(^|[();]|\*/|--.*\n)\s*(INSERT|UPDATE|DELETE|MERGE|TRUNCATE|CALL)\s+(?![\s(])", re.IGNORECASE)
_FINISH = "SELECT claimlock_finish("
# A session that picks an engine at random could also send the record elsewhere.
_RECORD = ("SELECT claimlock_begin(", _FINISH)
_SPLIT = (
    "the session sends once's record and its callback's writes to different connections, so they cannot commit "
    "together: pass once a session that is bound only to the engine for writes"
)


class SessionGuard(SqlalchemyGuard):
    """Covers ``binds=``, an overridden ``get_bind`` and a statement's ``bind_arguments``.

    A write to another database may be deliberate, as for an audit log, so it is refused only if the step has no other.
    """

    def __init__(self, tx: Any) -> None:
        from sqlalchemy import event, inspect

        super().__init__(tx)
        connection: Any = self.owners[1]
        # Changes from before the step are not the callback's writes.
        mappers = {inspect(each).mapper for each in (*tx.new, *tx.dirty, *tx.deleted)}
        if any(tx.get_bind(mapper).engine is not connection.engine for mapper in mappers):
            tx.flush()
        self.others: set[object] = set()
        """The session's connections that do not have the record."""
        self._connection = connection
        self._has_written = self._has_written_elsewhere = False
        event.listen(connection, "before_cursor_execute", _check_write)
        event.listen(tx, "after_begin", _on_begin)
        # No public API lists the connections that a session already has.
        for other, *_ in tx.get_transaction()._connections.values():
            self.watch(other)

    def watch(self, connection: Any) -> None:
        from sqlalchemy import event

        if connection not in self.owners:
            self.others.add(connection)
            event.listen(connection, "before_cursor_execute", _check_write)

    def observe(self, connection: Any, statement: str) -> None:
        is_write = bool(_WRITE.search(statement))
        if connection is self._connection:
            self._has_written |= is_write
            if self._has_written_elsewhere and statement.startswith(_FINISH):
                if not self._has_written:
                    raise UsageError(_SPLIT)
                _warn_once("once's callback writes to a second database, so a retry can repeat that write")
        elif connection in self.others and (is_write or statement.startswith(_RECORD)):
            if not is_write or connection.engine.url.database == self._connection.engine.url.database:
                raise UsageError(_SPLIT)
            self._has_written_elsewhere = True


def _on_begin(session: Any, transaction: object, connection: Any) -> None:
    for guard in active_guards.get():
        if isinstance(guard, SessionGuard) and session in guard.owners:
            guard.watch(connection)


def _check_write(connection: Any, cursor: object, statement: str, *_: object) -> None:
    guards = [guard for guard in active_guards.get() if guard.owners]
    # A connection with a step of its own is no concern of the other steps.
    for guard in [guard for guard in guards if connection in guard.owners] or guards:
        if isinstance(guard, SessionGuard):
            guard.observe(connection, statement)


class DjangoGuard(RollbackGuard):
    """A write through another alias may be deliberate, as for an audit log, and the step's own write may follow it.

    So the step is refused only at its end: if its alias has had no use, and the other writes can still roll back.
    """

    def __init__(self, tx: Any) -> None:
        self._tx, self._alias = tx, tx.alias
        self._wrappers = ExitStack()
        self._is_used = False
        self._written: set[str] = set()
        self._in_transaction: set[str] = set()

    def __enter__(self) -> RollbackGuard:
        from django.db import connections, router

        if router.routers:
            others = [each for each in connections.all() if each.alias != self._alias]
            self._in_transaction = {each.alias for each in others if each.in_atomic_block}
            for connection in (self._tx, *others):
                self._wrappers.enter_context(connection.execute_wrapper(self._observe))
        return super().__enter__()

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._wrappers.close()
        super().__exit__(kind, error, traceback)

    def open_check(self) -> Callable[[], bool]:
        # The list belongs to this thread's connection, unlike ``tx``, which may be a proxy.
        blocks = self._tx.atomic_blocks
        if any(block._from_testcase for block in blocks):
            # That transaction never commits.
            return super().open_check()
        if blocks and self._tx.commit_on_exit:
            return partial(blocks.__contains__, blocks[0])
        driver = self._tx.connection
        return psycopg_open_check(driver) if hasattr(driver, "wait") else super().open_check()

    def _observe(self, execute: Callable[..., Any], sql: object, params: object, many: bool, context: Any) -> Any:
        alias = context["connection"].alias
        guards = [guard for guard in active_guards.get() if isinstance(guard, DjangoGuard)]
        if alias != self._alias:
            if all(guard._alias != alias for guard in guards) and _WRITE.search(str(sql)):
                self._written.add(alias)
        elif str(sql).startswith(_FINISH):
            self._check()
        elif not str(sql).startswith(_RECORD):
            # A read counts, because get_or_create may find its row.
            self._is_used = True
        return execute(sql, params, many, context)

    def _check(self) -> None:
        from django.apps import apps
        from django.db import router

        if not self._written:
            return
        aliases = " and ".join(map(repr, sorted(self._written)))
        message = (
            f"once's callback writes through the database alias {aliases}, but the step is recorded through "
            f"{self._alias!r}, so a retry can repeat that write"
        )
        if not self._is_used:
            message += f". It never used {self._alias!r}: pass once the connection whose writes it protects"
            is_routed = any(router.db_for_write(model) == self._alias for model in apps.get_models())
            if not is_routed and self._written <= self._in_transaction:
                raise UsageError(message)
        _warn_once(message)


@cache
def _warn_once(message: str) -> None:
    logging.getLogger("claimlock").warning("%s", message)
