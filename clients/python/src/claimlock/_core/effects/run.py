"""The rules of one run of a resumable function that the database cannot enforce. The test kit shares them."""

import json
import logging
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any

from ..._values.fingerprint import to_json
from ...errors import InFlight, UsageError
from ..util import deferred
from .step_log import RETRY_AFTER
from .steps import encode

Function = Callable[["Run", Any], Any]

_log = logging.getLogger("claimlock")


def encode_input(value: object) -> str:
    """Plain JSON, which a resumer in any language can read."""
    try:
        text = to_json(value).decode()
        if json.loads(text) != value:
            raise ValueError("JSON would change it, as it does a tuple or a key that is not a string")
    except (TypeError, ValueError, RecursionError) as error:
        raise UsageError(f"the input cannot be stored: {error}; pass plain JSON, such as IDs and amounts") from error
    return text


class Run(ABC):
    """One execution of a function. Thread-safe."""

    def __init__(self, id: str, key: str, scope: str, *, is_async: bool) -> None:
        self._id, self.key, self.scope, self.is_async = id, key, scope, is_async
        self.done: list[str] = []
        """The names of the steps that have returned."""
        self._failed: dict[str, Exception] = {}
        self._unawaited: dict[object, tuple[str, weakref.ref[Any]]] = {}
        self._is_in_step = self._has_ended = self._has_result = False
        self._lock = threading.Lock()

    async def execute(self, function: Function, input_text: str) -> tuple[str, str, Any]:
        """Calls the function, and encodes its result."""
        has_returned = False
        try:
            value = function(self, json.loads(input_text))
            if self.is_async:
                value = await deferred.resolve(value)
            has_returned = True
        finally:
            with self._lock:
                self._has_ended, is_in_step = True, self._is_in_step
                unawaited = self._unawaited_error(lambda *_: True)
                self._has_result = has_returned and not (is_in_step or self._failed or unawaited)
        if is_in_step:
            raise UsageError("the function returned while a step was running: wait for each step")
        if self._failed:
            raise self._swallowed(*next(iter(self._failed.items())))
        if unawaited:
            raise unawaited
        return encode(value)

    @property
    def failed_step(self) -> str | None:
        with self._lock:
            return next(iter(self._failed), None)

    def expect(self, name: str, step: Callable[[], Awaitable[Any]]) -> Coroutine[Any, Any, Any]:
        """Returns a coroutine that runs the step. Until it has, the function cannot succeed."""

        async def awaited_step() -> Any:
            del self._unawaited[token]
            return await step()

        token, coroutine = object(), awaited_step()
        coroutine.__qualname__ = f"step {name}"  # type: ignore[attr-defined]  # For Python's own warning.
        self._unawaited[token] = name, weakref.ref(coroutine)
        return coroutine

    def _unawaited_error(self, counts: Callable[[str, object], bool]) -> UsageError | None:
        for name, coroutine in list(self._unawaited.values()):
            if name not in self.done and counts(name, coroutine()):
                return UsageError(f"step {name!r} was never awaited, so it has not happened: add `await` before it")
        return None

    async def once(self, tx: Any, name: str, work: Any, **options: Any) -> Any:
        with self._step(name):
            return await self._once(tx, name, work, **options)

    async def call_once(self, db: object, name: str, run: Any, recover: Any, **options: Any) -> Any:
        with self._step(name):
            # Unlike identity, equality also matches two accesses to one bound method.
            if recover == run:
                raise UsageError(f"recover of step {name!r} is its run function: it must only look the call up")
            return await self._call_once(db, name, run, recover, **options)

    @abstractmethod
    async def _once(self, tx: Any, name: str, work: Any, **options: Any) -> Any: ...

    @abstractmethod
    async def _call_once(self, db: object, name: str, run: Any, recover: Any, **options: Any) -> Any: ...

    def _swallowed(self, name: str, error: Exception) -> BaseException:
        """What to raise when the function continues after the error of that step."""
        return error

    @contextmanager
    def _step(self, name: str) -> Iterator[None]:
        with self._lock:
            if self._has_result:
                _log.error("step %r did not run and will not be resumed: function %s had returned", name, self._id)
            if self._has_ended:
                raise UsageError(f"step {name!r} was used after its function had ended")
            # This refusal is not the step's own failure, which would allow it to be used next.
            if self._failed and name not in self._failed and name not in self.done:
                raise self._swallowed(*next(iter(self._failed.items())))
            # A discarded coroutine can never run, and a later step must not build on it.
            if discarded := self._unawaited_error(lambda other, coroutine: other != name and coroutine is None):
                raise discarded
            if self._is_in_step:
                self._failed[name] = UsageError(f"step {name!r} was used while another was running: use one at a time")
                raise self._failed[name]
            self._is_in_step, earlier_failure = True, self._failed.get(name)
        failure: Exception | None = InFlight(f"step {name!r} was interrupted", retry_after=RETRY_AFTER)
        try:
            yield
            failure = None
        except Exception as error:
            failure = error
            raise
        finally:
            with self._lock:
                self._is_in_step = False
                if failure is not None:
                    self._failed[name] = failure
                elif self._failed.get(name) is earlier_failure:
                    self._failed.pop(name, None)
                if failure is None and name not in self.done:
                    self.done.append(name)
