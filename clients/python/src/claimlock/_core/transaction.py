"""Stores a result only after the Django transactions around its work have committed."""

from __future__ import annotations

import logging
import threading
import weakref
from sys import modules
from typing import TYPE_CHECKING, Any

from ..errors import ClaimlockError
from ..request import Request, Response
from .client import Core

if TYPE_CHECKING:
    from ..client import Claim

_pending: weakref.WeakValueDictionary[object, Uncommitted] = weakref.WeakValueDictionary()


def open_transactions() -> list[Any]:
    """This thread's connections that are inside ``atomic()``, except under ``TestCase``, which never commits."""
    connections = getattr(modules.get("django.db"), "connections", None)
    if connections is None or modules["django"].VERSION < (4, 1) or not modules["django.conf"].settings.configured:
        return []
    return [
        each
        for each in connections.all(initialized_only=True)
        if each.in_atomic_block
        and each.commit_on_exit
        and not any(block._from_testcase for block in each.atomic_blocks)
    ]


def find(core: Core, request: Request) -> Uncommitted | None:
    """The result that this thread's transaction has already produced for the key."""
    return _pending.get(_identity(core, request)) if _pending else None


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
        except ClaimlockError as error:
            # Raising would skip the application's hooks.
            logging.getLogger("claimlock").warning("storing a committed result failed: %s", error)
            self._claim._claim.complete_later(self.response, self._retention)

    def _abandon(self, thread: int) -> None:
        _pending.pop(self._identity, None)
        self._claim._claim.awaits_commit = False
        # The garbage collector must not block another thread. Dropping the handle abandons the claim too.
        if threading.get_ident() == thread:
            self._claim.__exit__(None, None, None)
