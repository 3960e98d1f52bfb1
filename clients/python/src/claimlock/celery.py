"""Idempotency and locking decorators for Celery tasks.

>>> @app.task(acks_late=True)
... @idempotent_task(scope="charges", on_lease_over="mark_uncertain", retention=7 * 86_400)
... def charge(order: int) -> dict: ...
>>> @app.task
... @locked_task(lambda account: f"account/{account}", held="retry")
... def settle(account: str) -> None: ...
"""

import functools
import inspect
import itertools
import json
import logging
import secrets
from annotationlib import Format
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from typing import Any, Literal, NoReturn, cast

from celery import Task, current_task
from celery.exceptions import Ignore, Retry, TaskPredicate
from celery.signals import worker_process_shutdown

from . import outcome
from ._core import runtime
from ._core.effect import Entry, NotStarted, confine, refused_by
from ._core.idempotency import credentials, transaction
from ._core.idempotency.arguments import Call, Function, Spelling, Text
from ._core.idempotency.rules import required_policy
from ._core.util import deferred
from ._values import results
from ._values.fingerprint import as_json, plain_json, with_digest
from .client import Claim, Claimlock, HeldLock
from .errors import (
    CallFailed,
    ClaimlockError,
    ErrorKind,
    InFlight,
    LeaseLost,
    LockHeld,
    Mismatch,
    Uncertain,
    UsageError,
)
from .functions import default_client
from .http.scope import normalize_scope
from .request import Duration, Effect, LeaseOverPolicy, LockMode, LockRequest, Mode, Request, Response

__all__ = ["Postponed", "Skipped", "current_claim", "current_lock", "idempotent_task", "locked_task"]


_MAX_SPELLINGS = 64
"""Bounds the Claim calls that one mismatch costs."""
_UNDELIVERED = "claimlock_undelivered"
"""The message header that lists the holder names of a task's last failed Acquire calls, which may have been granted."""

_log = logging.getLogger("claimlock.celery")
_claim: ContextVar[Claim | None] = ContextVar("claimlock_claim", default=None)
_lock: ContextVar[HeldLock | None] = ContextVar("claimlock_lock", default=None)


class Skipped(Ignore, NotStarted):
    """The delivery is dropped because another worker is running the task or has run it. Its state is unchanged."""


class Postponed(Retry, NotStarted):
    """The task was requeued because its claim or lock is held, or Claimlock is unavailable. This uses no retry."""


def current_claim() -> Claim | None:
    """The claim of the current idempotent task, or None if it has none, as in a direct call without ``key``."""
    return _claim.get()


def current_lock() -> HeldLock | None:
    """The lock of the current locked task, or None in other tasks."""
    return _lock.get()


def idempotent_task[**P, T](
    *,
    on_lease_over: LeaseOverPolicy | None = None,
    key: Text | None = None,
    scope: Text | None = None,
    fingerprint: Callable[..., Any] | None = None,
    in_flight: Literal["retry", "ignore"] = "retry",
    lease: Duration | None = None,
    retention: Duration | None = None,
    response_retention: Duration | None = None,
    store_as: Callable[[Any], Any] | None = None,
    restore: Callable[[Any], Any] | None = None,
    transactional: bool | None = None,
    client: Claimlock | None = None,
) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Runs a task once, even if its message is redelivered. Write it below ``@app.task(...)``.

    Durations are seconds or timedeltas.

    Args:
        on_lease_over: required. If a worker stops renewing, with ``"take_over"`` the next delivery runs with
            ``current_claim().taken_over`` set. With ``"mark_uncertain"``, it raises ``Uncertain`` until an operator
            resolves the claim.
        key: a template such as ``"charge-{order}"``, or a function of the task's arguments. Defaults to the task id,
            which all deliveries and retries of a message share.
        scope: required. The key's namespace, such as ``"charges"``, as a template or function.
        fingerprint: a function of the arguments that returns the values to compare when a key is reused. Defaults to
            all arguments if ``key`` is set.
        in_flight: if another worker is running the task, ``"retry"`` requeues the delivery with the server's retry
            delay, and ``"ignore"`` drops it.
        lease: how long the claim stays valid without a renewal. Default 30 s.
        retention: how long the key is kept. Default 24 h. It should exceed the longest redelivery delay.
        response_retention: how long the result is kept, if shorter than ``retention``.
        store_as: converts the result to the JSON value to store. ``restore`` converts it back.
        transactional: see ``claimlock.idempotent``.
        client: defaults to ``claimlock.default_client()``.

    A replayed result has the same types as the original. If the task raises, the claim is abandoned with effect NONE
    for ``NoEffect`` or ``self.retry(exc=NoEffect(...))``, otherwise UNKNOWN. A Celery retry (``self.retry`` or
    ``autoretry_for``) is the next attempt at the same claim. A task whose ``call_once`` is pending is requeued.
    """
    policy = required_policy(on_lease_over)
    if (store_as is None) != (restore is None):
        raise ValueError("store_as and restore must be set together")

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        _check_order(function, "idempotent_task")
        decorated = Function(function, None, allow_async=False)
        decorated.check_templates(key, scope)
        if scope is None:
            raise UsageError(
                f"the task {decorated.name} needs a scope that stays the same if it is renamed. To keep its existing "
                f'keys, add scope="{_ascii(decorated.name)}"'
            )

        @functools.wraps(function)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
            task = _running()
            call = _TaskCall(decorated, args, kwargs)
            if key is not None:
                name = call.text("key", key)
            elif task is not None and task.request.id is not None:
                name = _ascii(task.request.id)
            else:
                # A direct call has no message that could be redelivered.
                return function(*args, **kwargs)
            request = Request(
                key=name,
                scope=call.text("scope", scope),
                lease=lease,
                retention=retention,
                on_lease_over=policy,
            )
            # A task id already identifies the message, and self.retry() may change the arguments under it.
            is_compared = key is not None or fingerprint is not None
            requests, legacy = _fingerprinted(request, call, fingerprint) if is_compared else ([request], None)
            with _postponing_outages(function):
                attempt = (client or default_client())._begin(requests, legacy)
            if not isinstance(attempt, outcome.Claimed):
                return cast("T", _handle_duplicate(attempt, task, name, in_flight, restore))
            claim = attempt.claim
            with _postponing_steps(claim, function), _under_claim(claim, function):
                used_transactions = transaction.watch(transactional, claim._claim.work)
                value = function(*args, **kwargs)
                claim._claim.steps.check()
                if error := deferred.not_run(function, value):
                    claim.abandon(Effect.NONE, reason="the work did not run", keep_checkpoint=bool(claim.checkpoint))
                    raise error
                if transactions := used_transactions():
                    request = replace(request, response_retention=response_retention)
                    transaction.Uncommitted(claim, request, _record(value, store_as)).store_after(transactions)
                    return value
                claim._claim.steps.end_work()
                claim._claim.steps.check()
                claim._claim.mark_done()
            _store(claim, _record(value, store_as), response_retention)
            return value

        return wrapper

    return decorate


def locked_task[**P, T](
    resource: Text,
    *,
    held: Literal["retry", "skip"] = "retry",
    wait: Duration = 0.0,
    lease: Duration | None = None,
    renew: bool = True,
    mode: Mode = LockMode.EXCLUSIVE,
    max_holders: int = 0,
    hold_at_least: Duration | None = None,
    lock_delay: Duration | None = None,
    client: Claimlock | None = None,
) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Runs a task under a lock. Write it below ``@app.task(...)`` and any ``@idempotent_task``.

    Durations are seconds or timedeltas.

    Args:
        resource: the lock name: a template such as ``"account/{account}"``, or a function of the task's arguments.
        held: if the lock is held, ``"retry"`` requeues the task with the server's retry delay, and ``"skip"`` drops it.
        wait: how long to wait in the queue before ``held`` applies. Default 0. Waiting occupies a worker slot.
        renew: ``False`` for a fixed lease, which the task can extend with ``current_lock().renew()``. The lock is
            still released when the task ends or retries, unless it has expired or was handed over.
        lease, hold_at_least, lock_delay, mode, max_holders: see ``claimlock.LockRequest``.
        client: defaults to ``claimlock.default_client()``.

    Raises ``LeaseLost`` after the task if the lock was lost while it ran.
    """
    lock_mode = LockMode(mode)

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        _check_order(function, "locked_task")

        decorated = Function(function, None, allow_async=False)
        decorated.check_templates(resource)

        def acquire(call: _TaskCall) -> HeldLock:
            transaction.refuse_lock()
            request = LockRequest(
                call.text("resource", resource),
                holder=secrets.token_hex(8) if held == "skip" else None,
                lease=lease,
                renew=renew,
                mode=lock_mode,
                max_holders=max_holders,
                hold_at_least=hold_at_least,
                lock_delay=lock_delay,
            )
            try:
                with _postponing_outages(function, request.holder):
                    return (client or default_client()).acquire(request, wait=wait)
            except LockHeld as error:
                task = _running()
                if held == "skip" and task and not any(each.holder in _undelivered(task) for each in error.holders):
                    raise Skipped(f"the lock on {request.resource!r} is held") from error
                _postpone(task, error)

        @functools.wraps(function)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
            call = _TaskCall(decorated, args, kwargs)
            with Entry(wrapper, function) as entry, acquire(call) as lock, _set(_lock, lock):
                entry.started = True
                return deferred.check_result(function(*args, **kwargs))

        return wrapper

    return decorate


def _ascii(name: str) -> str:
    """Hashes a function name or task id that the server would reject."""
    return name if name.isascii() else normalize_scope(name)


def _check_order(function: Any, name: str) -> None:
    if isinstance(function, Task):
        raise TypeError(f"write @{name} below @app.task, so that it decorates the function")


def _running() -> Task[Any, Any] | None:
    """The current task, or None outside a task and in a direct call."""
    task: Any = cast("Any", current_task)._get_current_object()
    return None if task is None or task.request.called_directly else cast("Task[Any, Any]", task)


class _TaskCall(Call):
    """A call of a task. With ``bind=True`` the task is the receiver, whatever its parameter is named."""

    def __init__(self, function: Function, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        super().__init__(function, args, kwargs)
        if args and isinstance(args[0], Task):
            self.receivers, args = 1, args[1:]
        self.message = args, kwargs

    def apply(self, callback: Callable[..., Any]) -> Any:
        """Passes the arguments as they were sent or, if the function cannot take that, in another spelling."""
        try:
            return callback(*self.message[0], **self.message[1])
        except TypeError, LookupError:
            own = list(self._parameters)
            with suppress(ValueError):  # Built-ins such as str have no signature.
                declared = inspect.signature(callback, annotation_format=Format.FORWARDREF).parameters.values()
                names = [p.name for p in declared if p.kind <= p.POSITIONAL_OR_KEYWORD]
                if any(name in own and own.index(name) != i for i, name in enumerate(names, self.receivers)):
                    raise  # Its result would depend on the spelling.
            for args, kwargs in itertools.islice(self.spellings(), _MAX_SPELLINGS):
                with suppress(TypeError, LookupError):
                    return callback(*args, **kwargs)
            raise


def _payload(spelling: Spelling) -> dict[str, object]:
    return {"args": spelling[0], "kwargs": spelling[1]}


def _fingerprinted(
    request: Request, call: _TaskCall, select: Callable[..., Any] | None
) -> tuple[list[Request], Request | None]:
    """The request with each fingerprint that this call may be stored under, and with the one of version 0.1.0.

    Version 0.1.0 fingerprints a JSON message as it was spelled, and other messages not at all. To share keys with
    such workers, a JSON message is stored as spelled, and its other spellings are tried after a mismatch.
    """
    value = _payload(call.message) if select is None else call.apply(select)
    if value is None:
        return [request], None
    legacy = replace(request, json_body=as_json(value))
    bodies = [plain_json(value)]
    if select is None:
        value = call.without_defaults()
        spellings = list(itertools.islice(call.spellings(), _MAX_SPELLINGS + 1))
        if len(spellings) > _MAX_SPELLINGS:
            # Too many to try, so all of them are stored under the first.
            bodies, spellings = [], spellings[:1]
        bodies += [plain_json(_payload(spelling)) for spelling in spellings]
    requests = [replace(request, json_body=body) for body in dict.fromkeys(bodies) if body]
    return requests or [with_digest(request, value, call.function.name)], legacy


def _handle_duplicate(
    attempt: outcome.Attempt[Claim],
    task: Task[Any, Any] | None,
    key: str,
    in_flight: str,
    restore: Callable[[Any], Any] | None,
) -> Any:
    match attempt:
        case outcome.Replay(Response() as response):
            stored = results.decode(response) if results.has_types(response) else json.loads(response.body)
            stored = credentials.remove(stored)
            return stored if restore is None else restore(stored)
        case outcome.Replay():
            # Do not overwrite the result that the first delivery reported to Celery.
            raise Skipped("the task already ran, and its result is no longer stored")
        case outcome.InFlight(retry_after):
            error = InFlight("another worker is running the task", retry_after=retry_after)
            if in_flight == "ignore" and task is not None:
                raise Skipped("another worker is running the task")
            return _postpone(task, error)
        case outcome.Mismatch(operation):
            raise Mismatch(f"the key {key!r} was used with different arguments", operation=operation)
        case outcome.Uncertain(holder=holder):
            raise Uncertain(
                "an earlier attempt's outcome is unknown: an operator must resolve the claim", holder=holder
            )
        case outcome.Lost(loss):
            raise LeaseLost("the claim's token is spent", loss=loss)
        case _:
            raise AssertionError("unexpected Claimed outcome")


def _undelivered(task: Task[Any, Any]) -> list[str]:
    return list((task.request.headers or {}).get(_UNDELIVERED, ()))


@contextmanager
def _postponing_outages(function: Callable[..., Any], holder: str | None = None) -> Iterator[None]:
    try:
        yield
    except CallFailed as error:
        task = _running()
        is_temporary = error.kind in (ErrorKind.UNAVAILABLE, ErrorKind.DEADLINE_EXCEEDED) or error.retry_after
        # If the task merely calls the function, requeueing it would repeat whatever it did before.
        if is_temporary and task is not None and inspect.unwrap(task.run) is inspect.unwrap(function):
            if holder:
                holders = [*_undelivered(task)[-99:], holder]
                task.request.headers = {**(task.request.headers or {}), _UNDELIVERED: holders}
            _postpone(task, error)
        raise


@contextmanager
def _postponing_steps(claim: Claim, function: Callable[..., Any]) -> Iterator[None]:
    """Requeues a task whose step is pending or blocked."""
    try:
        yield
    except TaskPredicate:
        # The task has already requeued or dropped its message.
        raise
    except Exception as raised:
        task, error = _running(), claim._claim.steps.error()
        if isinstance(error, InFlight) and task is not None and inspect.unwrap(task.run) is inspect.unwrap(function):
            try:
                _postpone(task, error)
            except Postponed as postponed:
                confine(postponed)
                raise
        claim._claim.steps.check(raised)
        raise


def _postpone(task: Task[Any, Any] | None, error: ClaimlockError) -> NoReturn:
    if task is None or task.request.is_eager:
        raise error
    countdown = error.retry_after or 1.0
    # Like task.retry, but without using up the retries meant for the task's own failures.
    signature = task.signature_from_request(countdown=countdown)
    signature.apply_async()
    raise Postponed(str(error), when=cast("Any", countdown), sig=signature) from error


@contextmanager
def _under_claim(claim: Claim, function: Callable[..., Any]) -> Iterator[None]:
    """Sets the current claim, and abandons it if the task raises."""
    work = claim._claim.work
    work.function, claim._claim.is_running = function, True
    try:
        with _set(_claim, claim):
            yield
    except BaseException as error:
        reason = error.exc if isinstance(error, Retry) else error
        no_effect = any(map(work.had_no_effect, (error, reason)))
        if isinstance(error, Postponed | Skipped) and isinstance(error.__cause__, ClaimlockError):
            # It must come from a decorator of the task, not from a function that its body called.
            is_source = functools.partial(refused_by, error=error)
            no_effect = work.never_started = is_source(inspect.unwrap(function, stop=is_source))
        try:
            # The task may have completed the claim itself.
            claim._abandon_unless_done(Effect.NONE if no_effect else Effect.UNKNOWN, f"raised {type(error).__name__}")
        except ClaimlockError as failure:
            _log.warning("failed to abandon a claim: %s", failure)
        raise


def _record(value: Any, store_as: Callable[[Any], Any] | None) -> Response | None:
    try:
        if store_as is not None:
            value = store_as(value)
            # Restore functions expect JSON-serializable values in their JSON form.
            with suppress(TypeError):
                return Response(body=json.dumps(value).encode())
        response = results.encode(credentials.remove(value))
        return response if results.has_types(response) else Response(body=json.dumps(value).encode())
    except Exception:
        # The work ran, so complete the claim even without a result.
        _log.exception("the result of an idempotent task is not stored; later deliveries will be skipped")
        return None


def _store(claim: Claim, record: Response | None, response_retention: Duration | None) -> None:
    try:
        claim.complete(record, response_retention=response_retention)
    except LeaseLost:
        raise
    except ClaimlockError as error:
        _log.warning("the result of an idempotent task is not stored yet: %s", error)
        claim._claim.complete_later(record, response_retention)


@worker_process_shutdown.connect
def _on_worker_shutdown(**_: Any) -> None:
    """Flushes pending results, because prefork workers exit without running ``atexit`` handlers."""
    runtime.at_exit()


@contextmanager
def _set(variable: ContextVar[Any], value: Any) -> Iterator[None]:
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)
