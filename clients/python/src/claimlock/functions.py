"""Decorators for synchronous and asynchronous functions, and the default clients.

>>> @idempotent("charge-{order_id}", operation="charge", on_lease_over="mark_uncertain")
... def charge(order_id: str, amount: int) -> dict[str, str]: ...

>>> @locked("report-{day}", wait=5)
... async def report(day: str) -> None: ...
"""

import functools
import os
import threading
from collections.abc import Callable
from dataclasses import replace
from typing import Any, cast

from ._core.client import Core
from ._core.effect import Entry
from ._core.idempotency import transaction
from ._core.idempotency.arguments import Call, Function
from ._core.idempotency.arguments import Text as Text
from ._core.idempotency.rules import check_scope, required_policy
from ._core.util import deferred
from ._values.fingerprint import as_json, plain_json, with_digest
from .aio import AsyncClaimlock
from .client import Claimlock
from .errors import UsageError
from .request import Duration, LeaseOverPolicy, LockMode, LockRequest, Mode, Request
from .settings import Settings

__all__ = ["default_async_client", "default_client", "idempotent", "locked"]

type Client = Claimlock | AsyncClaimlock

ARGUMENTS = "arguments"
_OMITTED: Any = sentinel("_OMITTED")

_lock = threading.Lock()
_default: Core | None = None


def _reset_lock() -> None:
    global _lock
    _lock = threading.Lock()


if hasattr(os, "register_at_fork"):
    # Another thread may hold it at a fork.
    os.register_at_fork(after_in_child=_reset_lock)


def _default_core() -> Core:
    global _default
    if _default is None:
        with _lock:
            if _default is None:
                _default = Core(Settings.from_env())
    return _default


def default_client() -> Claimlock:
    """Returns the process-wide client, configured from the environment on first use.

    Raises:
        BadSettings: the settings in the environment are invalid.
    """
    return Claimlock._of(_default_core())


def default_async_client() -> AsyncClaimlock:
    """The asynchronous counterpart of :func:`default_client`, on the same connection."""
    return AsyncClaimlock._of(_default_core())


def idempotent[**P, R](
    key: Text,
    *,
    scope: Text = _OMITTED,
    operation: Text | None = None,
    fingerprint: Callable[..., object] | str | None = ARGUMENTS,
    lease: Duration | None = None,
    retention: Duration | None = None,
    response_retention: Duration | None = None,
    wait: Duration = 0.0,
    on_lease_over: LeaseOverPolicy | None = None,
    holder: str | None = None,
    store_as: Callable[[Any], object] | None = None,
    restore: Callable[[Any], Any] | None = None,
    claim_as: str | None = None,
    transactional: bool | None = None,
    client: Client | None = None,
) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Runs a function once per key, and replays its result to later calls.

    It behaves like :meth:`claimlock.Claimlock.idempotent`, but returns the value instead of a :class:`Done`. A replayed
    result has the same types as the original.

    Args:
        key: the idempotency key: a template such as ``"charge-{order_id}"``, or a function of the arguments.
        scope: the key's namespace, as a template or function. All callers share their keys if it is omitted or
            ``""``. A method must set it.
        operation: the operation name, as a template or function. Defaults to the function's module and name.
        fingerprint: a function of the arguments that returns the values to compare when a key is reused. Defaults to
            all arguments except ``self``. With ``None``, only the operation is compared.
        on_lease_over: required; see :class:`OnLeaseOver`.
        claim_as: the parameter that receives the :class:`Claim` or :class:`AsyncClaim`.
        transactional: whether a rollback of Django's enclosing ``atomic()`` discards the result. By default it does if
            the function may have written to the database.
        client: a synchronous or asynchronous client. Defaults to :func:`default_client`.

    See :class:`Request` for the other options.

    Raises:
        TypeError: the function is a generator, or an option names a parameter that it does not have.
        UsageError: ``on_lease_over`` is missing, or ``scope`` is ``None`` or missing on a method.
    """
    policy = required_policy(on_lease_over)
    check_scope(scope)
    if not (fingerprint in (None, ARGUMENTS) or callable(fingerprint)):
        raise TypeError(f"fingerprint must be a function of the arguments or None, not {fingerprint!r}")

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        decorated = Function(function, claim_as)
        decorated.check_templates(key, scope, operation)
        if scope is _OMITTED and decorated.is_method:
            raise UsageError(
                f"the method {decorated.name} needs a scope, or one instance could get another's result. Add its "
                'owner, such as scope="{self.user_id}", or scope="" to share keys and keep the existing ones'
            )

        def requests(call: Call) -> tuple[Request, Request | None]:
            request = Request(
                call.text("key", key),
                scope="" if scope is _OMITTED else call.text("scope", scope),
                operation=decorated.name if operation is None else call.text("operation", operation),
                lease=lease,
                retention=retention,
                response_retention=response_retention,
                wait=wait,
                on_lease_over=policy,
                holder=holder,
            )
            return (request, None) if fingerprint is None else _fingerprinted(request, call, fingerprint)

        if deferred.is_async(function):
            if transactional:
                raise TypeError(f"transactional=True needs a synchronous function, but {decorated.name} is async")

            @functools.wraps(function)
            async def asynchronously(*args: P.args, **kwargs: P.kwargs) -> Any:
                call = Call(decorated, args, kwargs)
                request, legacy = requests(call)
                attempt = await _async(client)._begin([request], legacy)
                done = await _async(client)._finish(attempt, request, call.run, store_as, restore, function)
                return done.value

            return cast("Callable[P, R]", asynchronously)

        @functools.wraps(function)
        def synchronously(*args: P.args, **kwargs: P.kwargs) -> R:
            call = Call(decorated, args, kwargs)
            request, legacy = requests(call)
            attempt = _sync(client)._begin([request], legacy)
            done = _sync(client)._finish(attempt, request, call.run, store_as, restore, function, transactional)
            return cast(R, done.value)

        return synchronously

    return decorate


def locked[**P, R](
    resource: Text,
    *,
    wait: Duration | None = None,
    standby: bool = False,
    lease: Duration | None = None,
    renew: bool = True,
    mode: Mode = LockMode.EXCLUSIVE,
    max_holders: int = 0,
    hold_at_least: Duration | None = None,
    lock_delay: Duration | None = None,
    end_on_close: bool = False,
    holder: str | None = None,
    cancel_on_loss: bool = True,
    lock_as: str | None = None,
    client: Client | None = None,
) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Runs a function under a lock; see :meth:`claimlock.Claimlock.lock`.

    Args:
        resource: the lock name: a template such as ``"report-{day}"``, or a function of the arguments.
        wait: seconds to wait in the queue. 0 does not wait, and ``None`` waits indefinitely.
        renew: ``False`` for a fixed lease, which the function can extend through ``lock_as``. The lock is still
            released when the function ends, unless it has expired or was handed over.
        cancel_on_loss: whether to cancel an asynchronous function if the lock is lost.
        lock_as: the parameter that receives the :class:`HeldLock` or :class:`AsyncHeldLock`.
        client: a synchronous or asynchronous client. Defaults to :func:`default_client`.

    See :class:`LockRequest` for the other options.

    Raises:
        TypeError: the function is a generator, or an option names a parameter that it does not have.
    """

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        decorated = Function(function, lock_as)
        decorated.check_templates(resource)

        def request(call: Call) -> LockRequest:
            return LockRequest(
                call.text("resource", resource),
                holder=holder,
                lease=lease,
                renew=renew,
                mode=mode,
                max_holders=max_holders,
                hold_at_least=hold_at_least,
                lock_delay=lock_delay,
                end_on_close=end_on_close,
                standby=standby,
            )

        if deferred.is_async(function):

            @functools.wraps(function)
            async def asynchronously(*args: P.args, **kwargs: P.kwargs) -> Any:
                with Entry(asynchronously, function) as entry:
                    call = Call(decorated, args, kwargs)
                    async with _async(client).acquire(request(call), wait=wait, cancel_on_loss=cancel_on_loss) as held:
                        entry.started = True
                        return deferred.check_result(await deferred.resolve(call.run(held)))

            return cast("Callable[P, R]", asynchronously)

        @functools.wraps(function)
        def synchronously(*args: P.args, **kwargs: P.kwargs) -> R:
            call = Call(decorated, args, kwargs)
            with Entry(synchronously, function) as entry:
                transaction.refuse_lock()
                with _sync(client).acquire(request(call), wait=wait) as held:
                    entry.started = True
                    return cast(R, deferred.check_result(call.run(held)))

        return synchronously

    return decorate


def _sync(client: Client | None) -> Claimlock:
    if client is None:
        return default_client()
    return client.as_sync() if isinstance(client, AsyncClaimlock) else client


def _async(client: Client | None) -> AsyncClaimlock:
    if client is None:
        return default_async_client()
    return client.as_async() if isinstance(client, Claimlock) else client


def _fingerprinted(request: Request, call: Call, select: Callable[..., object] | str) -> tuple[Request, Request | None]:
    """The request with its fingerprint, and with the one that version 0.1.0 computed, if any."""
    if callable(select):
        value = legacy_value = call.apply(select)
    else:
        value, legacy_value = call.arguments(), dict(list(call.bound.arguments.items())[call.has_self :])
    legacy_body = as_json(legacy_value)
    legacy = replace(request, json_body=legacy_body) if legacy_body else None
    if body := plain_json(value):
        return replace(request, json_body=body), legacy
    return with_digest(request, value if callable(select) else call.without_defaults(), call.function.name), legacy
