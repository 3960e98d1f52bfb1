"""Resumable functions: sequences of steps that are finished even if their caller never retries."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from functools import partial, update_wrapper
from typing import Any, cast, overload

from ._core.effects import watchdog
from ._core.effects.coroutines import block
from ._core.effects.database import Database
from ._core.effects.resumable import Definition, FunctionStep, resume_taken
from ._core.effects.run import Run
from ._core.effects.steps import VERSION_CHECK
from ._core.util import deferred, durations
from .aio import AsyncClaim
from .client import Claim
from .errors import UsageError
from .request import Duration
from .steps import NotFound, require_claim
lazy from .http.handle import AsyncHandle, Handle

__all__ = ["AsyncSteps", "Resumable", "Resumed", "Steps"]

_Event = threading.Event | asyncio.Event


class _BaseSteps:
    def __init__(self, run: Run) -> None:
        self._run = run
        self.key = run.key
        """The idempotency key of the request that started the function."""
        self.scope = run.scope
        """That key's scope."""


class Steps(_BaseSteps):
    """A resumable function's first argument. Use one step at a time, in the same order on every run."""

    def once[Tx, T](self, tx: Tx, name: str, work: Callable[[Tx], T], *, idle_timeout: Duration | None = None) -> T:
        """See :meth:`claimlock.Claim.once`. Commit ``tx`` before the next call, and before the function returns."""
        return cast(T, block(self._run.once(tx, name, work, idle_timeout=idle_timeout)))

    def call_once[T](
        self,
        db: object,
        name: str,
        *,
        run: Callable[[str], T],
        recover: Callable[[str], T | NotFound],
        resend_within: Duration | None = None,
        rerun_after: Duration | None = None,
        starvation_timeout: Duration | None = None,
    ) -> T:
        """See :meth:`claimlock.Claim.call_once`. ``recover`` must look the call up, and never repeat it."""
        call = self._run.call_once(
            db,
            name,
            run,
            recover,
            resend_within=resend_within,
            rerun_after=rerun_after,
            starvation_timeout=starvation_timeout,
        )
        return cast(T, block(call))


class _ExpectedStep(partial[Any]):
    """Tells the run of a step when it is called, which an ``async def`` cannot do.

    As a ``partial`` of one, it is still a coroutine function to retry decorators and mocks.
    """

    run: Run

    def __call__(self, /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        name = args[1] if len(args) > 1 else kwargs.get("name", "")
        return self.run.expect(name, partial(self.func, *args, **kwargs))


class AsyncSteps(_BaseSteps):
    """The counterpart of :class:`Steps` for an ``async def`` function."""

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        # The run must learn of a step that is never awaited.
        for name in ("once", "call_once"):
            step = _ExpectedStep(getattr(self, name))
            step.run = run
            setattr(self, name, update_wrapper(step, step.func, updated=()))

    async def once[Tx, T](
        self, tx: Tx, name: str, work: Callable[[Tx], Awaitable[T]], *, idle_timeout: Duration | None = None
    ) -> T:
        """See :meth:`Steps.once`."""
        return cast(T, await self._run.once(tx, name, work, idle_timeout=idle_timeout))

    async def call_once[T](
        self,
        db: object,
        name: str,
        *,
        run: Callable[[str], Awaitable[T]],
        recover: Callable[[str], Awaitable[T | NotFound]],
        resend_within: Duration | None = None,
        rerun_after: Duration | None = None,
        starvation_timeout: Duration | None = None,
    ) -> T:
        """See :meth:`Steps.call_once`."""
        options = {"resend_within": resend_within, "rerun_after": rerun_after, "starvation_timeout": starvation_timeout}
        return cast(T, await self._run.call_once(db, name, run, recover, **options))


@dataclass(frozen=True, kw_only=True)
class Resumed:
    """The numbers of functions that one :meth:`Resumable.resume` has run."""

    finished: int
    failed: int


class Resumable[Input, R]:
    """A function of ``(steps, input)`` whose input is stored, so that a :class:`Resumer` can finish it.

    A resumer never starts the first step, and does start every later one, so a direct charge must be the first.
    Code outside steps runs again on every run. For an ``async def`` function, await :meth:`run` and :meth:`resume`.

    Args:
        name: identifies the function in the database, in every language.
        delay: how long after its latest step a function is due. The wait doubles with each try by a resumer.
        give_up_after: how long after its start resumers leave a function to an operator.
        strict: fails the run if a stored result's class has renamed a field. With False, that only logs a warning.
    """

    def __init__(
        self,
        name: str,
        function: Callable[[Steps, Input], R] | Callable[[AsyncSteps, Input], R],
        *,
        delay: Duration = 60.0,
        give_up_after: Duration = 72 * 3600.0,
        strict: bool = True,
    ) -> None:
        deferred.check_function(function, allow_async=True)
        if not (isinstance(name, str) and name):
            raise UsageError(f"a resumable function needs a name, got {name!r}")
        if not all(durations.seconds(each) >= 0.001 for each in (delay, give_up_after)):
            raise UsageError(f"delay and give_up_after must be at least 1 ms, got {delay} and {give_up_after}")
        self.name = name
        self._function = cast(Callable[[Any, Input], R], function)
        self._is_async = deferred.is_async(function)
        delay_ms, give_up_ms = durations.milliseconds(delay), durations.milliseconds(give_up_after)
        self._definition = Definition(name, self._call, self._is_async, strict, delay_ms, give_up_ms)

    def run(self, claim: Claim | AsyncClaim | Handle | AsyncHandle | None, db: object, input: Input) -> R:
        """Runs the function under a claim, and returns the first result that was stored for it.

        ``db`` is what ``call_once`` takes, outside any transaction. ``input`` is plain JSON of at most 64 KiB, and is
        stored unencrypted. If the function fails before any step has happened, its exception propagates.

        Raises:
            CallPending: the function failed after a step may have happened. A retry or a resumer continues it.
            Mismatch: the key was used for a different request.
            UsageError: there is no claim, the schema is outdated, the input cannot be stored, or this attempt has
                already run the function.
        """
        given: Any = require_claim(claim)
        if not hasattr(given, "_claim"):
            raise UsageError(f"run needs a claim as its first argument, got {type(given).__name__}")
        ref = given._ref if isinstance(given, Claim | AsyncClaim) else given._use()._ref
        return cast(R, self._drive(FunctionStep(ref, self._definition).run(db, input)))

    @overload
    def resume(  # type: ignore[overload-overlap]
        self: Resumable[Input, Awaitable[Any]], db: object, *, limit: int = 100, stop: _Event | None = None
    ) -> Coroutine[Any, Any, Resumed]: ...

    @overload
    def resume(self, db: object, *, limit: int = 100, stop: _Event | None = None) -> Resumed: ...

    def resume(self, db: object, *, limit: int = 100, stop: _Event | None = None) -> Any:
        """Runs up to ``limit`` functions that are due, one at a time. It needs no Claimlock server.

        A function's failure is logged and counted. Once ``stop`` is set, no further function starts. Prefer that to
        cancellation, which can leave a call pending.
        """
        if limit < 1:
            raise UsageError(f"limit must be positive, got {limit}")
        with watchdog.resuming(is_background=False):
            database = Database(db, is_async=self._is_async)
        return self._drive(self._resume(database, limit, stop))

    async def _resume(self, db: Database, limit: int, stop: _Event | None) -> Resumed:
        outcomes: list[bool] = []
        with watchdog.resuming(is_background=False):
            while len(outcomes) < limit and not (stop and stop.is_set()):
                reply = await db.commit(f"SELECT claimlock_take($1) {VERSION_CHECK}", self.name)
                if reply["action"] == "none":
                    break
                outcomes.append(await resume_taken(db, self._definition, reply))
        return Resumed(finished=outcomes.count(True), failed=outcomes.count(False))

    def _call(self, run: Run, input: Input) -> R:
        return self._function(AsyncSteps(run) if self._is_async else Steps(run), input)

    def _drive(self, work: Coroutine[Any, Any, Any]) -> Any:
        return work if self._is_async else block(work)
