"""The client's side of ``call_once``, as specified in ``docs/internals/step-protocol.md``."""

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

from ...errors import CallPending, UsageError
from ...request import Duration
from ...steps import NotFound
from ..effect import NotStarted, Work
from ..util import durations
from ..util.clock import monotonic
from . import drivers, late_writes
from .coroutines import backoff, linger, sleep, spawn
from .database import DEADLOCK_TIMEOUT, GRACE, LOCK_NOT_AVAILABLE, Database, is_transient
from .late_writes import LateWrite
from .spans import Span
from .step_log import RETRY_AFTER
from .steps import Step, encode, to_arguments

# In seconds.
_RECORD_FOR = 10.0
_RECORD_BACKOFF = 0.25
# The step has been taken over, or its intent is in a transaction that can only roll back.
_NOTHING_TO_MARK = (LOCK_NOT_AVAILABLE, "25P02")

_log = logging.getLogger("claimlock")


def check_resend_within(window: object, rerun_after: object) -> None:
    """The rules of ``claimlock_intend``, so that a rehearsal finds a mistake before a later step does."""
    if rerun_after is not None:
        raise UsageError("rerun_after cannot be combined with resend_within")
    seconds = window.total_seconds() if isinstance(window, timedelta) else window
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0.001 <= seconds <= 365 * 86400:
        raise UsageError(f"resend_within must be seconds or a timedelta, from 1 ms to 365 days; got {window!r}")


class CallStep(Step):
    """One invocation of ``call_once``."""

    _db: Database
    _arguments: str
    _reference: str
    _invocation: str
    _starvation_timeout: float | None = None
    _is_unsent = False
    """Whether an intent of this invocation may exist although ``run`` has had no effect."""
    _tries = ""
    """The intent's number, once the database has returned it."""
    _has_failed = False
    _is_recorded = False

    async def call_once(
        self,
        db: object,
        run: Callable[[str], object],
        recover: Callable[[str], object],
        resend_within: Duration | None,
        rerun_after: Duration | None,
        starvation_timeout: Duration | None,
    ) -> Any:
        with self, Span("call_once", self.name) as span:
            if not callable(recover):
                raise UsageError("call_once needs recover: a function that looks the reference up at the provider")
            for function in (run, recover):
                self._check_callback(function)
            if starvation_timeout is not None:
                self._starvation_timeout = durations.seconds(starvation_timeout)
                if not self._starvation_timeout > 0:
                    raise UsageError(f"starvation_timeout must be positive, got {starvation_timeout}")
            self._db = Database(db, is_async=self._is_async)
            fields = self._claim.step_fields(self.name)
            self._reference, self._invocation = str(fields["id"]), secrets.token_hex(16)
            span.reference = self._reference
            fields = {**fields, "invocation": self._invocation}
            if resend_within is not None:
                check_resend_within(resend_within, rerun_after)
            self._arguments = to_arguments(fields, resend_within_ms=resend_within, rerun_after_ms=rerun_after)
            try:
                return await self._call(run, recover, span)
            except BaseException as error:
                # One handler for the whole call, because a signal can raise between any two lines.
                self._has_failed = True
                if self._is_unsent:
                    with contextlib.suppress(Exception):
                        await self._retract(error)
                raise

    async def _call(self, run: Callable[[str], object], recover: Callable[[str], object], span: Span) -> Any:
        reply = await self._db.isolate(self._intend(0))
        was_pending = reply["action"] == "recover"
        if was_pending:
            with self._pending_on_failure():
                found = await self._db.invoke(recover, self._claim.reference(self.name))
                if found is None:
                    raise UsageError("recover returned None: return the result or claimlock.NOT_FOUND")
            if not isinstance(found, NotFound):
                span.outcome = "recovered"
                return await self._record("0", found)
            if reply["may_rerun"]:
                reply = await self._db.isolate(self._intend(reply["tries"]))
        if reply["action"] == "replay":
            return self._decode(reply)
        if reply["action"] == "run":
            span.outcome = "resent" if was_pending else "ran"
            return await self._record(self._tries, await self._run(run))
        raise self._pending("the provider has no record of it yet")

    async def _intend(self, not_found: int) -> Any:
        """Commits the intent and confirms it, on one connection."""
        async with self._db.connect(self._starvation_timeout) as connection:
            await late_writes.send_for(self._reference, connection)
            if self._has_failed:
                # A pool can ignore a cancellation that coincides with a connection's arrival.
                raise asyncio.CancelledError
            try:
                self._is_unsent = True
                reply = await connection.query("SELECT claimlock_intend($1, $2)", self._arguments, str(not_found))
            except Exception as error:
                self._is_unsent = is_transient(error) and drivers.sqlstate(error) != LOCK_NOT_AVAILABLE
                raise
            self._is_unsent = reply["action"] == "run"
            if self._is_unsent:
                self._tries = str(reply["tries"])
                await connection.query("SELECT claimlock_confirm($1, $2)", self._arguments, self._tries)
            return reply

    async def _run(self, run: Callable[[str], object]) -> object:
        self._check_lease()
        work, reference = Work(), self._claim.reference(self.name)
        with self._pending_on_failure():
            try:
                self._is_unsent = False
                return await self._db.invoke(run, reference)
            except Exception as error:
                if work.had_no_effect(error) and not isinstance(error, NotStarted):
                    await self._retract(error)
                    self._resolve()
                raise

    async def _retract(self, error: BaseException) -> None:
        """Marks the intent as unsent, now or later. Raises the error of ``claimlock_unsent``, if that was due."""
        db, statement = self._db, ("SELECT claimlock_withdraw($1)", self._arguments)
        withdrawal = LateWrite(self._claim.connection, self._reference, statement, self._invocation)
        if isinstance(error, GeneratorExit):
            # The coroutine is being destroyed, and may have no loop. The client reports the write when it closes.
            return
        try:
            if isinstance(error, Exception):
                await db.isolate(self._mark(withdrawal))
            elif self._is_async and (self._tries or not db.driver.pool):
                await linger(task := spawn(self._mark(withdrawal)), GRACE)
                if not db.driver.spare:
                    task.cancel()
            elif not db.driver.pool:
                await self._mark(withdrawal)
        finally:
            withdrawal.retry_in_background(db)

    async def _mark(self, withdrawal: LateWrite) -> None:
        db = self._db
        if self._tries:
            # This is tried once. If it fails, the withdrawal takes its place.
            try:
                async with db.connect(self._starvation_timeout) as connection:
                    await connection.query("SELECT claimlock_unsent($1, $2)", self._arguments, self._tries)
            except Exception as error:
                if drivers.sqlstate(error) in _NOTHING_TO_MARK:
                    withdrawal.finish()
                elif not db.driver.pool:
                    await withdrawal.send(db)
                raise
            withdrawal.finish()
        elif db.driver.pool:
            withdrawal.retry_in_background(db)
            deadline = monotonic() + GRACE
            while not withdrawal.was_tried and monotonic() < deadline:
                await sleep(0.005, is_async=self._is_async)
        else:
            await withdrawal.send(db)

    async def _record(self, tries: str, value: object) -> Any:
        try:
            text, types, _ = encode(value)
        except UsageError as error:
            raise self._unstorable(value, error) from error
        statement = "SELECT claimlock_record($1, $2, $3, $4)", self._arguments, tries, text, types
        with self._pending_on_failure():
            try:
                reply = await self._db.isolate(self._send_result(statement))
                return self._decode(reply)
            except BaseException as error:
                if is_transient(error) and not self._is_recorded:
                    LateWrite(self._claim.connection, self._reference, statement).retry_in_background(self._db)
                # The result is too large, or the database's encoding cannot hold it.
                if not drivers.sqlstate(error).startswith(("CL011", "22")):
                    raise
                refusal = error
        raise self._unstorable(value, refusal) from refusal

    async def _send_result(self, statement: tuple[str, ...]) -> Any:
        pauses, deadline = backoff(_RECORD_BACKOFF), monotonic() + _RECORD_FOR
        # An executor may reconnect. Without a background retry, this is its last chance.
        has_extra_try = self._db.driver.is_executor and not self._db.driver.spare
        while True:
            requested_at = monotonic()
            try:
                async with self._db.connect(None, DEADLOCK_TIMEOUT) as connection:
                    deadline += monotonic() - requested_at
                    reply = await connection.query(*statement)
                    self._is_recorded = True
                    return reply
            except Exception as error:
                may_retry = is_transient(error) and drivers.is_database_error(error)
                if may_retry and has_extra_try:
                    has_extra_try = False
                    continue
                if not (may_retry and self._db.driver.pool) or monotonic() > deadline:
                    raise
            await sleep(next(pauses), is_async=self._is_async)

    @contextlib.contextmanager
    def _pending_on_failure(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if self._is_resolved:
                raise
            raise self._pending(repr(error)) from error
        except BaseException as interruption:
            # Cancellation must propagate. Even if the result is still recorded, the application has not seen it.
            self.error = self._pending(repr(interruption))
            self.error.__cause__ = interruption
            raise

    def _pending(self, reason: str) -> CallPending:
        reference = self._claim.reference(self.name)
        message = f"call {self.name!r} with reference {reference} is pending: {reason}; retry with the same key"
        _log.warning("%s", message)
        return CallPending(message, reference=reference, retry_after=RETRY_AFTER)

    def _unstorable(self, value: object, error: BaseException) -> UsageError:
        kind = f"{type(value).__module__}.{type(value).__qualname__}".removeprefix("builtins.")
        message = (
            f"call {self.name!r} with reference {self._reference} has happened, and its result has the type {kind}, "
            f"but {error}. It stays pending until recover returns a result that can be stored"
        )
        _log.error("%s", message)
        return UsageError(message)
