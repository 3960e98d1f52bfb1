"""Runs a resumable function on steps that are recorded in memory."""

import secrets
import time
from collections.abc import Awaitable, Coroutine
from dataclasses import dataclass, field
from typing import Any, overload

from .._core.effects.call_step import check_resend_within
from .._core.effects.run import Run, encode_input
from .._core.effects.steps import decode, encode
from .._core.util import deferred
from .._native import step_reference
from ..errors import NoEffect, UsageError
from ..resumable import Resumable
from ..steps import NotFound

_MAX_BYTES = 65536
_MAX_RUNS = 1000


@dataclass(frozen=True, kw_only=True)
class Rehearsal[T]:
    """What :func:`rehearse` has observed."""

    result: T
    steps: list[str]
    """The steps' names, in order."""
    resumer_calls: list[str]
    """The calls that a resumer could start. The payment must not be among them."""


@overload
def rehearse[Input, T](  # type: ignore[overload-overlap]
    resumable: Resumable[Input, Awaitable[T]], input: Input, *, interrupt: bool = ..., key: str = ..., scope: str = ...
) -> Coroutine[Any, Any, Rehearsal[T]]: ...


@overload
def rehearse[Input, T](
    resumable: Resumable[Input, T], input: Input, *, interrupt: bool = ..., key: str = ..., scope: str = ...
) -> Rehearsal[T]: ...


def rehearse(
    resumable: Resumable[Any, Any], input: object, *, interrupt: bool = True, key: str = "rehearsal", scope: str = ""
) -> Any:
    """Plays one request without a server or a database. For an ``async def`` function, await it.

    Unless ``interrupt`` is false, the function is interrupted and run again before each step, after each call, and
    after it returns. Afterwards, assert that each effect has happened once. ``once`` passes ``tx`` on untouched.
    A later call with ``resend_within`` or ``rerun_after`` that ``recover`` does not find is sent twice, with the same
    reference.

    Raises:
        UsageError: the function has broken a rule. Its own errors, and those of its callbacks, propagate.
    """
    return resumable._drive(_rehearse(resumable, input, _Record(interrupt), key, scope))


async def _rehearse(resumable: Resumable[Any, Any], input: object, record: _Record, key: str, scope: str) -> Any:
    input_text = _within_limit("the input", encode_input(input))
    for _ in range(_MAX_RUNS):
        run = _MemoryRun(record, key, scope, is_async=resumable._is_async)
        try:
            text, _types, result = await run.execute(resumable._call, input_text)
            _within_limit("the function's result", text)
            run.reach(len(run.done), "return", "")
            run.crash_once("return")
        except Exception, _Stop:
            if run.mistake:
                raise run.mistake from run.mistake.__cause__
            if not run.has_crashed:
                raise
            time.sleep(0.001)  # noqa: ASYNC251 - needs no event loop; makes a name with the time vary.
        else:
            calls = [name for kind, name in record.path[1:] if kind == "call_once"]
            return Rehearsal(result=result, steps=run.done, resumer_calls=calls)
    raise UsageError(f"the function has not finished in {_MAX_RUNS} runs: it has too many steps, or keeps adding them")


def _within_limit(what: str, text: str) -> str:
    if (size := len(text.encode())) > _MAX_BYTES:
        raise UsageError(f"{what} cannot be stored: it has {size} bytes, and the limit is {_MAX_BYTES}; use an ID")
    return text


class _Crash(Exception):
    """An interruption. It is an ordinary exception, so that code that ignores a step's errors is detected."""


class _Stop(BaseException):
    """Ends a run that has crashed or made a mistake, even inside a retry loop."""


@dataclass
class _Record:
    """What outlasts a run."""

    interrupt: bool
    identity: bytes = field(default_factory=secrets.token_bytes)
    path: list[tuple[str, str]] = field(default_factory=list)
    """The kind and name of each step that was reached, and finally the return."""
    results: dict[str, tuple[str, str]] = field(default_factory=dict)
    sent: set[str] = field(default_factory=set)
    boundaries: set[str] = field(default_factory=set)


class _MemoryRun(Run):
    def __init__(self, record: _Record, key: str, scope: str, *, is_async: bool) -> None:
        super().__init__("rehearsal", key, scope, is_async=is_async)
        self._record = record
        self._inherited = set(record.results)
        self._used: set[str] = set()
        self.has_crashed = False
        self.mistake: UsageError | None = None

    def reach(self, position: int, kind: str, name: str) -> None:
        path = self._record.path
        if self.has_crashed or self.mistake:
            raise _Stop
        if position == len(path):
            path.append((kind, name))
        elif path[position] != (kind, name):
            earlier, now = (" ".join(each).strip() for each in (path[position], (kind, name)))
            raise self._stop(f"`{now}` has replaced `{earlier}`: every run must use the same step names, in order")

    def crash_once(self, boundary: str) -> None:
        if self._record.interrupt and boundary not in self._record.boundaries:
            self._record.boundaries.add(boundary)
            self.has_crashed = True
            raise _Crash(f"rehearse has interrupted the function: {boundary}")

    def _stop(self, message: str, cause: Exception | None = None) -> _Stop:
        if self.mistake is None:
            self.mistake = UsageError(message)
            self.mistake.__cause__ = cause
        return _Stop()

    def _swallowed(self, name: str, error: Exception) -> BaseException:
        return self._stop(f"the function ignored an error of step {name!r}: let it propagate. It was: {error}", error)

    def _enter(self, kind: str, name: str, *callbacks: Any) -> None:
        for callback in callbacks:
            deferred.check_function(callback, allow_async=self.is_async)
        is_retried_transaction = kind == "once" and bool(self._failed)
        if name in self._used and not (is_retried_transaction or self.has_crashed):
            raise self._stop(f"the step name {name!r} is used twice: give each step its own name")
        position = self.done.index(name) if name in self.done else len(self.done)
        self.reach(position, kind, name)
        # Consecutive writes may share a transaction, which a real test database would roll back.
        if not (kind == "once" and position and self._record.path[position - 1][0] == "once"):
            self.crash_once(f"before {name}")
        self._used.add(name)

    async def _invoke(self, callback: Any, argument: object) -> Any:
        value = callback(argument)
        return await deferred.resolve(value) if self.is_async else value

    def _encode(self, name: str, value: object) -> tuple[str, str]:
        text, types, _ = encode(value)
        return _within_limit(f"the result of step {name!r}", text), types

    async def _once(self, tx: Any, name: str, work: Any, **options: Any) -> Any:
        self._enter("once", name, work)
        if name not in self._inherited:
            self._record.results[name] = self._encode(name, await self._invoke(work, tx))
        return decode(*self._record.results[name])

    async def _call_once(self, db: object, name: str, run: Any, recover: Any, **options: Any) -> Any:
        if options.get("resend_within") is not None:
            check_resend_within(options["resend_within"], options.get("rerun_after"))
        self._enter("call_once", name, run, recover)
        record, reference = self._record, step_reference(self._record.identity, name)
        if name not in record.sent:
            try:
                result = self._encode(name, await self._invoke(run, reference))
            except NoEffect:
                self._used.remove(name)
                raise
            record.sent.add(name)
            self.crash_once(f"after {name}")
            record.results[name] = result
        elif name not in record.results:
            found = await self._invoke(recover, reference)
            # A first call needs a real lookup, because no resumer sends it again.
            may_rerun = self.done and (options.get("resend_within") or options.get("rerun_after"))
            if isinstance(found, NotFound) and may_rerun:
                found = await self._invoke(run, reference)
            elif found is None or isinstance(found, NotFound):
                raise self._stop(f"recover of step {name!r} did not find the call: look it up by run's reference")
            record.results[name] = self._encode(name, found)
        return decode(*record.results[name])
