"""The client's side of ``run`` and ``resume``, as specified in ``docs/internals/step-protocol.md``."""

import contextlib
import logging
from dataclasses import dataclass
from typing import Any

from ..._native import step_reference
from ...errors import CallPending, LeaseLost, UsageError
from .. import trace
from ..handles import ClaimCore, HandleRef
from . import late_writes
from .call_step import CallStep
from .database import Database
from .run import Function, Run, encode_input
from .spans import Span, error_type
from .step_log import RETRY_AFTER, StepLog, Use
from .steps import Step, to_arguments

_log = logging.getLogger("claimlock")


@dataclass(frozen=True)
class Definition:
    """A resumable function's code and options."""

    name: str
    function: Function
    is_async: bool
    is_strict: bool
    delay_ms: int
    give_up_ms: int


class StoredRun(Run):
    """A run whose steps are in the database. To them, it takes the place of a claim and of its ``HandleRef``."""

    def __init__(self, definition: Definition, fields: dict[str, Any], claim: ClaimCore | None) -> None:
        """``fields`` describes the function to the SQL. A resumer has no ``claim``."""
        super().__init__(fields["id"], fields["key"], fields["scope"], is_async=definition.is_async)
        self._function, self._is_strict = definition.function, definition.is_strict
        self._fields, self._claim = fields, claim
        self.steps = StepLog()
        self.failed_steps: list[Use] = []

    async def finish(self, db: Database, input_text: str) -> Any:
        """Calls the function and stores its result. Returns the reply of ``claimlock_close``."""
        text, types, _ = await self.execute(self._function, input_text)
        arguments = to_arguments({**self._fields, "done": self.done})
        return await db.commit("SELECT claimlock_close($1, $2, $3)", arguments, text, types)

    async def report(self, db: Database, error: Exception) -> Any:
        """Returns the reply of ``claimlock_fail``, or ``keep`` if that fails too."""
        arguments = to_arguments({**self._fields, "failed_step": self.failed_step, "error_type": error_type(error)})
        with contextlib.suppress(Exception):
            return await db.commit("SELECT claimlock_fail($1)", arguments)
        return {"action": "keep"}

    async def _once(self, tx: Any, name: str, work: Any, **options: Any) -> Any:
        return await Step(self, name, is_async=self.is_async, is_strict=self._is_strict).once(tx, work, **options)

    async def _call_once(self, db: object, name: str, run: Any, recover: Any, **options: Any) -> Any:
        step = CallStep(self, name, is_async=self.is_async, is_strict=self._is_strict)
        return await step.call_once(db, run, recover, **options)

    @property
    def held(self) -> StoredRun:
        return self

    @property
    def connection(self) -> late_writes.Owner:
        return self._claim.connection if self._claim else late_writes.Process()

    def check(self) -> None:
        if self._claim:
            self._claim.check()

    def lease_error(self) -> LeaseLost | None:
        return self._claim.lease_error() if self._claim else None

    def reference(self, name: str) -> str:
        return step_reference(bytes.fromhex(self._fields["claim"]), name)

    def step_fields(self, name: str) -> dict[str, object]:
        own = {"id": self.reference(name), "name": name, "resumable": self._fields["id"], "done": self.done}
        return self._fields | own


class FunctionStep(Step):
    """One call of ``run``. To the claim, the whole function is one step."""

    def __init__(self, ref: HandleRef[ClaimCore], definition: Definition) -> None:
        name = f"resumable:{definition.name}"
        super().__init__(ref, name, is_async=definition.is_async, is_strict=definition.is_strict)
        self._definition = definition

    async def run(self, db: object, value: object) -> Any:
        definition = self._definition
        with self, Span("run", definition.name) as span:
            input_text, database = encode_input(value), Database(db, is_async=self._is_async)
            if getattr(db, "in_atomic_block", False):
                raise UsageError(
                    "run cannot be inside atomic(); under ATOMIC_REQUESTS, use non_atomic_requests, "
                    "and in tests, TransactionTestCase"
                )
            fields = self._claim.step_fields(self.name) | {
                "function": definition.name,
                "delay_ms": definition.delay_ms,
                "give_up_ms": definition.give_up_ms,
            }
            span.reference = str(fields["id"])
            if traceparent := trace.context().get("traceparent"):
                fields["traceparent"] = traceparent
            if self._steps.functions.setdefault(self.name, fields) is not fields:
                raise UsageError(f"this attempt has already run {definition.name!r}, or is still running it")
            try:
                reply = await database.commit("SELECT claimlock_open($1, $2)", to_arguments(fields), input_text)
                if reply["action"] == "run":
                    self._steps.may_have_acted = True
                    span.outcome = "ran"
                    reply = await self._finish(database, fields, reply["input"])
                return self._decode(reply)
            except BaseException:
                del self._steps.functions[self.name]
                raise

    async def _finish(self, db: Database, fields: dict[str, Any], input_text: str) -> Any:
        assert isinstance(self._claim, ClaimCore)
        run = StoredRun(self._definition, fields, self._claim)
        try:
            return await run.finish(db, input_text)
        except Exception as error:
            reply = await run.report(db, error)
            if reply["action"] == "discard":
                self._resolve()
                raise
            if reply["action"] == "replay":
                _log.warning("%s failed, but already has a result: %r", _describe(fields), error)
                return reply
            message = f"{_describe(fields)} is pending: {error!r}; a retry with the same key or a resumer continues it"
            _log.warning("%s", message, exc_info=error)
            raise CallPending(message, reference=fields["id"], retry_after=RETRY_AFTER) from error


async def resume_taken(db: Database, definition: Definition, reply: dict[str, Any]) -> bool:
    """Runs the function in a reply of ``claimlock_take``. Returns whether it has finished."""
    fields = reply["step"]
    run = StoredRun(definition, fields, None)
    try:
        with Span("resume", definition.name, link=fields.get("traceparent")) as span:
            span.reference, span.outcome = fields["id"], "ran"
            await run.finish(db, reply["input"])
    except Exception as error:
        _log.warning("resuming %s failed: %r", _describe(fields), error, exc_info=error)
        await run.report(db, error)
        return False
    return True


def _describe(fields: dict[str, Any]) -> str:
    return f"function {fields['function']!r} with ID {fields['id']}"
