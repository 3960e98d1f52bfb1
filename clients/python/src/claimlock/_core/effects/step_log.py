"""Tracks an attempt's unresolved steps: those of which it does not know whether they have happened."""

import secrets
import weakref
from collections.abc import Callable

from ...errors import InFlight, LeaseLost, Mismatch, UsageError
from ...request import Effect

# In seconds.
RETRY_AFTER = 1.0
CONFLICTS = (InFlight, LeaseLost, Mismatch)
"""A step's errors that replace the application's own, unlike database and usage errors."""


class OpenTransaction(UsageError):
    """The work ended before the transaction of a bare ``once``, so its result could outlive a rollback."""


class Use:
    """One use of a step's name."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.error: Exception | None = None


class StepLog:
    """Thread-safe. As a context manager around the work, it raises the error of an unresolved step."""

    def __init__(self) -> None:
        self.may_have_acted = False
        """Whether this attempt has run a step's callback, saved a checkpoint or derived an ID."""
        self.functions: dict[str, object] = {}
        """The resumable functions that are running or have returned, each with a value unique to that run."""
        # Weak, because an error's traceback would keep a dropped handle alive, and its claim renewed forever.
        self._unresolved: dict[weakref.ref[Use], str] = {}
        self.transactions: list[tuple[str, Callable[[], bool]]] = []
        """Each bare ``once`` that has returned, with a check of whether its transaction is still open."""
        self._open: list[Exception] = []

    def uncommitted(self) -> list[str]:
        return [name for name, is_open in self.transactions if is_open()]

    def end_work(self) -> None:
        """A result is about to be stored. A step whose transaction is still open stays unresolved, even if it ends."""
        if names := self.uncommitted():
            message = (
                f"the transaction of step {names[0]!r} is still open, so the result was not stored: a rollback would "
                "leave it without its writes. Begin and commit that transaction inside the work or handler"
            )
            self._open = [OpenTransaction(message)]

    def attempt_id(self) -> str:
        """Generated on first use, because most claims have no steps."""
        return str(vars(self).setdefault("_attempt_id", secrets.token_hex(16)))

    def start(self, use: Use) -> None:
        self._unresolved[weakref.ref(use)] = use.name

    def resolve(self, use: Use) -> None:
        """Also resolves the failed uses of the same name, but not those that are still running."""
        for ref in self._unresolved.copy():
            other = ref()
            if other is use or (other is not None and other.name == use.name and other.error is not None):
                self._unresolved.pop(ref, None)

    def errors(self) -> list[Exception]:
        return self._open + [
            getattr(ref(), "error", None) or InFlight(f"step {name!r} has not finished", retry_after=RETRY_AFTER)
            for ref, name in self._unresolved.copy().items()
        ]

    def error(self) -> Exception | None:
        """The reason why the claim must not be completed, if any."""
        if not (self._unresolved or self._open):
            return None
        return min(self.errors(), key=lambda error: not isinstance(error, CONFLICTS), default=None)

    def effect(self, declared: Effect) -> Effect:
        """The effect to abandon with. A mismatch frees the key, so that the original request can be retried."""
        if not (errors := self.errors()):
            return declared
        is_untouched = not self.may_have_acted and all(isinstance(error, Mismatch) for error in errors)
        return Effect.NONE if is_untouched else Effect.UNKNOWN

    def check(self, raised: BaseException | None = None) -> None:
        """Raises the error that replaces the work's result, or the exception that the work ``raised``."""
        error = self.error()
        if error is None or error is raised:
            return
        if raised is None or (isinstance(raised, Exception) and isinstance(error, CONFLICTS)):
            raise error

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.check(error)
