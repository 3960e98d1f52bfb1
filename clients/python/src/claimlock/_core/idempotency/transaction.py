"""Stores a result only after the Django transactions around its work have committed, and keeps locks out of them."""

import logging
import threading
import weakref
from collections.abc import Callable
from functools import cache, partial
from sys import modules
from typing import TYPE_CHECKING, Any

from ...errors import UsageError
from ...request import Request, Response
from ..client import Core
from ..effect import Work
from . import write_marker

if TYPE_CHECKING:
    from ...client import Claim

_pending: weakref.WeakValueDictionary[object, Uncommitted] = weakref.WeakValueDictionary()


def _in_atomic() -> list[Any]:
    connections = getattr(modules.get("django.db"), "connections", None)
    if connections is None or modules["django"].VERSION < (4, 1) or not modules["django.conf"].settings.configured:
        return []
    return [each for each in connections.all(initialized_only=True) if each.in_atomic_block]


def open_transactions() -> list[Any]:
    """This thread's connections that are inside ``atomic()``, except under ``TestCase``, which never commits."""
    return [
        each
        for each in _in_atomic()
        if each.commit_on_exit and not any(block._from_testcase for block in each.atomic_blocks)
    ]


def watch(transactional: bool | None, work: Work) -> Callable[[], list[Any]]:
    """Returns a function that lists the open transactions whose rollback may undo something done since now."""
    if transactional is not None:
        return open_transactions if transactional else list
    before = {}
    for each in open_transactions():
        if not hasattr(each, "_claimlock_uses"):
            each._claimlock_uses = 0
            # execute_wrapper() would miss callproc() and COPY. The last method precedes each query of an open cursor.
            for name in ("on_commit", "ensure_connection", "validate_no_broken_transaction"):
                setattr(each, name, partial(_use, each, getattr(each, name)))
            for name in ("savepoint", "savepoint_commit", "savepoint_rollback"):
                setattr(each, name, partial(_uncounted, each, getattr(each, name)))
            each.ops.compiler = cache(partial(_compiler, each.ops.compiler))
            if each.vendor not in write_marker.VENDORS:
                each.__class__ = _counting_driver_access(each.__class__)
        try:
            before[each] = each._claimlock_uses, write_marker.read(each)
        except each.Database.Error as error:
            work.never_started = True
            raise UsageError(
                f"cannot check the transaction for writes ({error}): add transactional=True if the work writes to "
                "the database, otherwise transactional=False"
            ) from error
    return lambda: [each for each in open_transactions() if each not in before or _was_used(each, *before[each])]


def _was_used(connection: Any, uses: int, marker: object) -> bool:
    return connection._claimlock_uses != uses or write_marker.has_changed(connection, marker)


def _use(connection: Any, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    connection._claimlock_uses += 1
    return method(*args, **kwargs)


def _uncounted(connection: Any, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    uses = connection._claimlock_uses
    try:
        return method(*args, **kwargs)
    finally:
        connection._claimlock_uses = uses


@cache
def _counting_driver_access(wrapper: type) -> type:
    """For a database that cannot be queried for writes, any access to ``connection.connection`` counts as one."""

    def get_driver(self: Any) -> Any:
        # A copy of the connection has this class before it is watched.
        if hasattr(self, "_claimlock_uses"):
            self._claimlock_uses += 1
        return vars(self)["connection"]

    def set_driver(self: Any, driver: Any) -> None:
        vars(self)["connection"] = driver

    return type(wrapper.__name__, (wrapper,), {"connection": property(get_driver, set_driver)})


def _compiler(find: Callable[[str], Any], compiler_name: str) -> Any:
    """Exempts the ORM's reads. Their text would not identify them, because a raw SELECT may call a function."""
    from django.db.models.sql import AggregateQuery, Query

    base = find(compiler_name)
    if compiler_name not in (Query.compiler, AggregateQuery.compiler):
        return base

    def execute_sql(self: Any, *args: Any, **kwargs: Any) -> Any:
        return _uncounted(self.connection, base.execute_sql, self, *args, **kwargs)

    return type(compiler_name, (base,), {"execute_sql": execute_sql})


def refuse_lock(release: Callable[[], object] = lambda: None) -> None:
    """Inside any ``atomic()`` but ``TestCase``'s own, calls ``release`` and raises ``UsageError``.

    Holding the lock until the commit instead would deadlock a transaction that takes it twice.
    """
    if any(not block._from_testcase for each in _in_atomic() for block in each.atomic_blocks):
        release()
        raise UsageError(
            "a lock inside atomic() would be released before the commit, so its next holder could read stale rows. "
            "Write `with client.lock(...), transaction.atomic():`, or @locked above @transaction.atomic. "
            "With ATOMIC_REQUESTS, add @transaction.non_atomic_requests to the view"
        )


def find(core: Core, request: Request) -> Uncommitted | None:
    """The result that this thread's transaction has already produced for the key."""
    if found := _pending.get(_identity(core, request)) if _pending else None:
        # Work that builds on this result uses the transaction too.
        for each in open_transactions():
            each.on_commit(lambda: None)
    return found


def _identity(core: Core, request: Request) -> object:
    settings = core.settings
    return threading.get_ident(), settings.endpoint, request.tenant or settings.tenant, request.scope, request.key


class Uncommitted:
    """A result that waits for a commit. A rollback abandons its claim with effect UNKNOWN."""

    def __init__(self, claim: Claim, request: Request, response: Response | None) -> None:
        self.response = response
        self._claim = claim
        self._retention = request.response_retention
        self._identity = _identity(claim._core, request)
        self._open = 0

    def store_after(self, transactions: list[Any]) -> None:
        self._claim._claim.awaits_commit = True
        if transactions[0]._thread_ident == threading.get_ident():
            _pending[self._identity] = self
        for connection in transactions:
            self._watch(connection)

    def _watch(self, connection: Any) -> None:
        def committed() -> None:
            rollback.detach()
            self._open -= 1
            if not self._open:
                self._store()

        self._open += 1
        # Django has no rollback hook, but a rollback drops the commit hooks.
        rollback = weakref.finalize(committed, self._abandon, connection._thread_ident)
        rollback.atexit = False
        connection.on_commit(committed)
        # So does a hook that raises, which must not look like a rollback.
        connection.run_on_commit.insert(0, connection.run_on_commit.pop())

    def _store(self) -> None:
        _pending.pop(self._identity, None)
        try:
            self._claim.complete(self.response, response_retention=self._retention)
        except Exception as error:
            # Raising would skip the application's hooks.
            logging.getLogger("claimlock").warning("storing a committed result failed: %s", error)
            self._claim._claim.complete_later(self.response, self._retention)

    def _abandon(self, thread: int) -> None:
        _pending.pop(self._identity, None)
        self._claim._claim.awaits_commit = False
        logging.getLogger("claimlock").warning(
            "a rollback discarded the result of %s, so on_lease_over applies; "
            "for a function whose effect is outside the database, set transactional=False",
            self._claim._claim.what,
        )
        if threading.get_ident() == thread:
            self._claim.__exit__(None, None, None)
        elif (claim := self._claim._claim).is_owner_process():
            # The garbage collector must not block another thread.
            claim.connection.runtime.worker.call_soon(
                lambda: claim.abandon_in_background("its transaction was rolled back")
            )
