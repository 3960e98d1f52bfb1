"""Decorators for any function, synchronous or asynchronous, and the clients that they use unless told otherwise.

>>> @idempotent("charge-{order_id}", operation="charge")
... def charge(order_id: str, amount: int) -> dict[str, str]: ...

>>> @locked("report-{day}", wait=5)
... async def report(day: str) -> None: ...
"""

from __future__ import annotations

import functools
import inspect
import os
import threading
from collections.abc import Callable
from typing import Any, ParamSpec, TypeAlias, TypeVar, cast

from ._core.client import Core
from ._core.once import to_json_of
from .aio import AsyncClaimlock
from .client import Claimlock
from .request import Duration, LeaseOverPolicy, LockMode, LockRequest, OnLeaseOver, Request
from .settings import Settings

__all__ = ["default_async_client", "default_client", "idempotent", "locked"]

P = ParamSpec("P")
R = TypeVar("R")
Client: TypeAlias = Claimlock | AsyncClaimlock
Text: TypeAlias = str | Callable[..., str]
"""A template, filled with the function's arguments by name, or a function of the same arguments."""

ARGUMENTS = "arguments"

_lock = threading.Lock()
_default: Core | None = None


def _renew_the_lock() -> None:
    global _lock
    _lock = threading.Lock()


if hasattr(os, "register_at_fork"):
    # Another thread may hold it at a fork.
    os.register_at_fork(after_in_child=_renew_the_lock)


def _default_core() -> Core:
    global _default
    if _default is None:
        with _lock:
            if _default is None:
                _default = Core(Settings.from_env())
    return _default


def default_client() -> Claimlock:
    """The process's own, made from the environment when it is first asked for.

    Raises:
        BadSettings: where no connection can be made from the environment.
    """
    return Claimlock._of(_default_core())


def default_async_client() -> AsyncClaimlock:
    """The asynchronous twin of :func:`default_client`, on the same connection."""
    return AsyncClaimlock._of(_default_core())


def idempotent(
    key: Text,
    *,
    scope: Text = "",
    operation: Text | None = None,
    fingerprint: Callable[..., object] | str | None = ARGUMENTS,
    lease: Duration | None = None,
    retention: Duration | None = None,
    response_retention: Duration | None = None,
    wait: Duration = 0.0,
    on_lease_over: LeaseOverPolicy = OnLeaseOver.TAKE_OVER,
    holder: str | None = None,
    store_as: Callable[[Any], object] | None = None,
    restore: Callable[[Any], Any] | None = None,
    claim_as: str | None = None,
    client: Client | None = None,
) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Has a function done once for a key, and its result returned to every later call with it.

    The function returns and raises what :meth:`claimlock.Claimlock.idempotent` does, the value without its wrapping.

    Args:
        key: the idempotency key: a template such as ``"charge-{order_id}"``, or a function of the arguments.
        scope: whose key it is, likewise.
        operation: what the key is used for, likewise; the function's module and name unless given.
        fingerprint: what is compared where a key comes again: all arguments as JSON unless it is a function of the
            arguments that returns what ``json.dumps`` takes. With ``None`` only the operation is compared.
        claim_as: the name of a keyword argument by which the function gets its :class:`Claim` or :class:`AsyncClaim`.
        client: the default client unless given. Either twin does.

    The other options are those of :class:`Request`.

    Raises:
        TypeError: the function is a generator, or has no argument of a name that is used.
    """
    policy = OnLeaseOver(on_lease_over)

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        call = _Call(function, claim_as)
        named = f"{function.__module__}.{function.__qualname__}"

        def request(arguments: inspect.BoundArguments) -> Request:
            json_body = None
            if fingerprint is not None:
                json_body = to_json_of(
                    function.__qualname__,
                    call.all(arguments)
                    if fingerprint == ARGUMENTS
                    else cast("Callable[..., object]", fingerprint)(*arguments.args, **arguments.kwargs),
                )
            return Request(
                call.text(key, arguments),
                scope=call.text(scope, arguments),
                operation=named if operation is None else call.text(operation, arguments),
                json_body=json_body,
                lease=lease,
                retention=retention,
                response_retention=response_retention,
                wait=wait,
                on_lease_over=policy,
                holder=holder,
            )

        if call.is_async:

            @functools.wraps(function)
            async def asynchronously(*args: P.args, **kwargs: P.kwargs) -> Any:
                arguments = call.bind(args, kwargs)
                done = await _async(client).idempotent(
                    request(arguments),
                    lambda claim: cast(Any, call.run(arguments, claim)),
                    store_as=store_as,
                    restore=restore,
                )
                return done.value

            return cast("Callable[P, R]", asynchronously)

        @functools.wraps(function)
        def synchronously(*args: P.args, **kwargs: P.kwargs) -> R:
            arguments = call.bind(args, kwargs)
            done = _sync(client).idempotent(
                request(arguments), lambda claim: call.run(arguments, claim), store_as=store_as, restore=restore
            )
            return cast(R, done.value)

        return synchronously

    return decorate


def locked(
    resource: Text,
    *,
    wait: Duration | None = None,
    lease: Duration | None = None,
    mode: LockMode = LockMode.EXCLUSIVE,
    max_holders: int = 0,
    hold_at_least: Duration | None = None,
    lock_delay: Duration | None = None,
    end_on_close: bool = False,
    holder: str | None = None,
    cancel_on_loss: bool = True,
    lock_as: str | None = None,
    client: Client | None = None,
) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Has a function run under a lock, waiting for it as :meth:`claimlock.Claimlock.lock` does.

    Args:
        resource: what is locked: a template such as ``"report-{day}"``, or a function of the arguments.
        wait: how long to wait in turn, in seconds: 0 is not at all, ``None`` as long as it takes.
        cancel_on_loss: whether an asynchronous function is cancelled where the lock is lost.
        lock_as: the name of a keyword argument by which the function gets its :class:`HeldLock` or
            :class:`AsyncHeldLock`.
        client: the default client unless given. Either twin does.

    The other options are those of :class:`LockRequest`.

    Raises:
        TypeError: the function is a generator, or has no argument of a name that is used.
    """

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        call = _Call(function, lock_as)

        def request(arguments: inspect.BoundArguments) -> LockRequest:
            return LockRequest(
                call.text(resource, arguments),
                holder=holder,
                lease=lease,
                mode=mode,
                max_holders=max_holders,
                hold_at_least=hold_at_least,
                lock_delay=lock_delay,
                end_on_close=end_on_close,
            )

        if call.is_async:

            @functools.wraps(function)
            async def asynchronously(*args: P.args, **kwargs: P.kwargs) -> Any:
                arguments = call.bind(args, kwargs)
                taking = _async(client).acquire(request(arguments), wait=wait, cancel_on_loss=cancel_on_loss)
                async with taking as held:
                    return await cast(Any, call.run(arguments, held))

            return cast("Callable[P, R]", asynchronously)

        @functools.wraps(function)
        def synchronously(*args: P.args, **kwargs: P.kwargs) -> R:
            arguments = call.bind(args, kwargs)
            with _sync(client).acquire(request(arguments), wait=wait) as held:
                return cast(R, call.run(arguments, held))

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


class _Call:
    """A function that is decorated, and how it is called."""

    def __init__(self, function: Callable[..., Any], handle_as: str | None) -> None:
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(
                f"{function.__qualname__} is a generator: what it yields would come after it was stored or unlocked. "
                "Decorate a function that consumes it"
            )
        self._function = function
        self._handle_as = handle_as
        self.is_async = inspect.iscoroutinefunction(function)
        signature = inspect.signature(function)
        parameters = signature.parameters
        takes_any = any(parameter.kind is inspect.Parameter.VAR_KEYWORD for parameter in parameters.values())
        if handle_as is not None:
            if handle_as not in parameters and not takes_any:
                raise TypeError(f"{function.__qualname__} has no argument {handle_as!r}")
            if handle_as in parameters:
                # It is given here, and not by whoever calls.
                left = [parameter for name, parameter in parameters.items() if name != handle_as]
                signature = signature.replace(parameters=left)
        self._signature = signature
        names = list(signature.parameters)
        self._self = names[0] if names and names[0] in ("self", "cls") else None

    def bind(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> inspect.BoundArguments:
        try:
            arguments = self._signature.bind(*args, **kwargs)
        except TypeError as error:
            raise TypeError(f"{self._function.__qualname__}() {error}") from None
        arguments.apply_defaults()
        return arguments

    def run(self, arguments: inspect.BoundArguments, handle: object) -> Any:
        given = {} if self._handle_as is None else {self._handle_as: handle}
        return self._function(*arguments.args, **arguments.kwargs, **given)

    def all(self, arguments: inspect.BoundArguments) -> dict[str, Any]:
        """All but the object that a method is of."""
        return {name: value for name, value in arguments.arguments.items() if name != self._self}

    def text(self, text: Text, arguments: inspect.BoundArguments) -> str:
        if callable(text):
            return text(*arguments.args, **arguments.kwargs)
        try:
            return text.format_map(_flat(arguments))
        except (KeyError, IndexError) as error:
            raise TypeError(
                f"{self._function.__qualname__} has no argument {error} that {text!r} could be filled with"
            ) from None


def _flat(arguments: inspect.BoundArguments) -> dict[str, Any]:
    named = dict(arguments.arguments)
    for name, parameter in arguments.signature.parameters.items():
        if parameter.kind is inspect.Parameter.VAR_KEYWORD:
            named.update(named.pop(name, {}))
    return named
