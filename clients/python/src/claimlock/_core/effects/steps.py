"""The client's side of ``once`` and ``fence``, as specified in ``docs/internals/step-protocol.md``.

These coroutines run on the caller's thread or loop. With a blocking driver they never suspend, so ``block`` runs them.
"""

import inspect
import json
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from ..._values import results
from ...errors import InFlight, LeaseLost, ResponseGone, UsageError
from ...request import Duration, Response
from ..effect import confine
from ..handles import ClaimCore, HandleRef
from ..held_lock import LockCore
from ..util import deferred, durations
from .database import Database
from .spans import Span
from .step_log import RETRY_AFTER, Use

if TYPE_CHECKING:
    from .resumable import StoredRun

_SCHEMA_VERSION = 4
VERSION_CHECK = f"FROM claimlock_enter(CAST(json_build_object('version', {_SCHEMA_VERSION}) AS text))"
"""Ends a resumer's poll, which has no version parameter, so that an older schema refuses it before it counts a try."""
# Distinguishes this client's type information from that of other languages.
_TYPES_PREFIX = "python:"
_DEFERS_BODY = inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR

_log = logging.getLogger("claimlock")


def to_arguments(fields: dict[str, object], **times: Duration | None) -> str:
    fields.setdefault("version", _SCHEMA_VERSION)
    for name, duration in times.items():
        if duration is not None:
            fields[name] = durations.milliseconds(duration)
    return json.dumps(fields)


def encode(value: object) -> tuple[str, str, Any]:
    """The result's JSON and types, and the value that a replay will return."""
    try:
        stored = results.encode(value)
        header = dict(stored.headers).get(results.TYPES_HEADER)
        text, types = stored.body.decode(), _TYPES_PREFIX + header.decode() if header else ""
        return text, types, decode(text, types)
    except (TypeError, ResponseGone) as error:
        raise UsageError(f"the step's result cannot be stored: {error.__cause__}; return an ID") from error


def decode(text: str, types: str | None, renamed: list[str] | None = None) -> Any:
    if not (types and types.startswith(_TYPES_PREFIX)):
        return json.loads(text)
    header = results.TYPES_HEADER, types.removeprefix(_TYPES_PREFIX).encode()
    return results.decode(Response(0, (header,), text.encode()), renamed)


class Step(Use):
    """One call of ``once``, and the base of ``CallStep`` and ``FunctionStep``."""

    def __init__(
        self, ref: HandleRef[ClaimCore] | StoredRun, name: str, *, is_async: bool, is_strict: bool = True
    ) -> None:
        super().__init__(name)
        self._ref = ref
        self._claim = ref.held
        self._steps = ref.held.steps
        self._is_async, self._is_strict = is_async, is_strict
        self._is_resolved = False

    def __enter__(self) -> None:
        self._claim.check()
        self._steps.start(self)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        confine(error)
        if self._is_resolved:
            return
        if error is None:
            return self._resolve()
        if isinstance(error, Exception):
            self.error = error
        elif self.error is None:
            self.error = InFlight(f"step {self.name!r} was interrupted", retry_after=RETRY_AFTER)
        self._ref.failed_steps.append(self)

    def _resolve(self) -> None:
        self._is_resolved = True
        self._steps.resolve(self)

    async def once(self, tx: Any, work: Callable[[Any], object], idle_timeout: Duration | None) -> Any:
        with self, Span("once", self.name) as span:
            self._check_callback(work)
            db = Database(tx, is_async=self._is_async, needs_transaction=True)
            fields = self._claim.step_fields(self.name)
            span.reference, arguments = str(fields["id"]), to_arguments(fields, idle_timeout_ms=idle_timeout)
            with await db.invoke(db.driver.guard, db.source) as guard:
                reply = await db.query("SELECT claimlock_begin($1)", arguments)
                guard.verify()
                if isinstance(self._claim, ClaimCore):
                    # A replay counts too: its record may be from an earlier attempt in this same transaction.
                    self._steps.transactions.append((self.name, guard.open_check()))
                if reply["action"] == "replay":
                    return self._decode(reply)
                self._check_lease()
                self._steps.may_have_acted = True
                self._resolve()
                span.outcome = "ran"
                value = await db.invoke(work, tx)
                if db.driver.is_session:
                    await db.invoke(tx.flush)
                text, types, decoded = encode(value)
                await db.query("SELECT claimlock_finish($1, $2, $3)", arguments, text, types)
                return decoded

    def _decode(self, reply: dict[str, Any]) -> Any:
        renamed: list[str] = []
        value = decode(reply["result"], reply["types"], renamed)
        if renamed:
            message = f"the stored result of {self.name!r} has the member {renamed[0]}, which its class no longer has"
            if self._is_strict:
                raise UsageError(f"{message}: keep the old field until the work that stored it has finished")
            _log.warning("%s; strict=False allows this", message)
        return value

    def _check_callback(self, function: Callable[..., object]) -> None:
        # The full check is a tenth of once's CPU time, and an ordinary function does not need it.
        if not inspect.isfunction(function) or function.__code__.co_flags & _DEFERS_BODY:
            deferred.check_function(function, allow_async=self._is_async)

    def _check_lease(self) -> None:
        if lost := self._claim.lease_error():
            raise lost


async def fence(lock: LockCore, tx: object, idle_timeout: Duration | None, *, is_async: bool) -> None:
    if not (holders := lock.fence_fields()):
        return
    db = Database(tx, is_async=is_async, needs_transaction=True)
    await db.query("LOCK TABLE claimlock_fences IN ROW EXCLUSIVE MODE", is_step=False)
    for holder in holders:
        # Checking a whole group before every statement would take quadratic time.
        lost = lock.lease_error() if holder is holders[0] or holder is holders[-1] else None
        # A known loss is sent too, so that the transaction aborts even if the caller catches the error.
        arguments = to_arguments({**holder, "is_held": lost is None}, idle_timeout_ms=idle_timeout)
        try:
            await db.query("SELECT claimlock_fence($1)", arguments, is_step=False)
        except LeaseLost as rejected:
            if lost:
                raise lost from rejected
            raise
