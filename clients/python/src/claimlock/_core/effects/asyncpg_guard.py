"""The rollback guard for asyncpg, used directly or behind an ``AsyncExecutor``.

asyncpg has no hook that runs before a statement, and its connections take no attributes, so this wraps the methods of
its protocol class. That also finds the connection behind an executor: the one on which the step's first statement runs.
"""

import asyncio
import re
import sys
import weakref
from collections.abc import Callable
from functools import cache
from typing import Any, cast

from ...errors import UsageError
from .rollback_guard import RollbackGuard, active_guards, check

_SENDERS = ("query", "prepare", "bind", "execute", "bind_execute", "bind_execute_many", "copy_in", "copy_out")
_ENDS_TRANSACTION = re.compile(r"\s*(ROLLBACK|ABORT|COMMIT|END)\b", re.IGNORECASE)

_by_protocol: weakref.WeakKeyDictionary[Any, weakref.WeakSet[ExecutorGuard]] = weakref.WeakKeyDictionary()
# A value that is unique to the connection's current transaction, if that has had a step.
_transactions: weakref.WeakKeyDictionary[Any, object] = weakref.WeakKeyDictionary()


class ExecutorGuard(RollbackGuard):
    """Has no effect unless the executor turns out to use asyncpg."""

    def __init__(self, tx: Any) -> None:
        self._tx = tx
        self.is_beginning = True
        self.is_over = False
        self.statements: set[asyncio.Future[None]] = set()
        """Those of the step that are in progress."""
        if "asyncpg" in sys.modules:
            _install()

    def verify(self) -> None:
        self.is_beginning = False

    def has_ended(self) -> bool:
        return self.is_over

    def open_check(self) -> Callable[[], bool]:
        if not self.owners:
            return super().open_check()
        protocol = cast("Any", self.owners[0])()
        current = _transactions.setdefault(protocol, object())
        return lambda: _transactions.get(protocol) is current and protocol.is_in_transaction()


class AsyncpgGuard(ExecutorGuard):
    def verify(self) -> None:
        super().verify()
        # Outside a transaction, only a replay gets this far.
        if not self.owners and self._tx.is_in_transaction():
            raise UsageError("unsupported asyncpg version: statements bypass its Protocol class; upgrade claimlock")


@cache
def _install() -> None:
    protocol = sys.modules["asyncpg.protocol"].Protocol
    for name in _SENDERS:
        setattr(protocol, name, _guarded(getattr(protocol, name), name == "query"))


def _guarded(method: Callable[..., Any], takes_text: bool) -> Callable[..., Any]:
    def send(protocol: Any, *args: Any, **kwargs: Any) -> Any:
        if not protocol.is_in_transaction():
            _transactions.pop(protocol, None)
        for guard in active_guards.get():
            if isinstance(guard, ExecutorGuard) and guard.is_beginning and not guard.owners:
                _attach(guard, protocol)
        guards = [guard for guard in _by_protocol.get(protocol, ()) if guard.owners]
        if not guards:
            return method(protocol, *args, **kwargs)
        is_ending = takes_text and bool(_ENDS_TRANSACTION.match(args[0]))
        return _send(guards, protocol, is_ending, lambda: method(protocol, *args, **kwargs))

    return send


def _attach(guard: ExecutorGuard, protocol: Any) -> None:
    if protocol.is_in_transaction():
        guard.owners = (weakref.ref(protocol),)
        _by_protocol.setdefault(protocol, weakref.WeakSet()).add(guard)


async def _send(guards: list[ExecutorGuard], protocol: Any, is_ending: bool, send: Callable[[], Any]) -> Any:
    own = [guard for guard in guards if guard in active_guards.get()]
    ended = [guard for guard in guards if is_ending and guard not in own]
    for guard in guards:
        guard.is_over |= guard in ended or not protocol.is_in_transaction()
    check(weakref.ref(protocol))
    # During a statement, asyncpg would fail to roll back, and leave the transaction open.
    if running := [statement for guard in ended for statement in guard.statements]:
        await asyncio.wait(running)
    statement = asyncio.get_running_loop().create_future()
    for guard in own:
        guard.statements.add(statement)
    try:
        return await send()
    finally:
        statement.set_result(None)
        for guard in own:
            guard.statements.discard(statement)
