"""Types for ``once``, ``call_once`` and ``fence``. A *step* is one named use of ``once`` or ``call_once``."""

from collections.abc import Sequence
from typing import Final, Protocol, final

from .errors import UsageError

__all__ = ["NOT_FOUND", "AsyncExecutor", "Executor", "NotFound", "require_claim"]


def require_claim[C](claim: C | None) -> C:
    """Returns the claim of a request or task. Raises :class:`UsageError` if it is running unprotected."""
    if claim is None:
        raise UsageError("this request or task has no claim: protect it, without fail_open=True or required=False")
    return claim


@final
class NotFound:
    """The type of :data:`NOT_FOUND`."""

    def __repr__(self) -> str:
        return "NOT_FOUND"


NOT_FOUND: Final = NotFound()
"""Return this from ``recover`` if the provider has no record of the reference."""


class Executor(Protocol):
    """Adapts a PostgreSQL driver other than psycopg 3, asyncpg, SQLAlchemy and Django.

    For ``once`` and ``fence``, it must use the application's open transaction, and never begin or commit one. For
    ``call_once``, it must commit each statement.

    If it takes a connection from a pool for each statement, give it the attribute ``is_pool = True``. The client then
    retries a failed statement in the background, from another thread or task, and a resumer accepts it.
    """

    def query_text(self, statement: str, parameters: Sequence[str], /) -> str | None:
        """Runs a statement with the placeholders ``$1``, ``$2``, … to its end, and returns its value, if any.

        A database error, or its ``__cause__``, must have its SQLSTATE in the attribute ``sqlstate`` or ``pgcode``.
        """


class AsyncExecutor(Protocol):
    """The asynchronous counterpart of :class:`Executor`."""

    async def query_text(self, statement: str, parameters: Sequence[str], /) -> str | None:
        """See :meth:`Executor.query_text`."""
