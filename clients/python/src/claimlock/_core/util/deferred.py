"""Detects work that would run only after its claim is completed or its lock is released."""

import functools
import inspect
from collections.abc import Callable
from typing import Any

_ASYNC = (
    "{} is asynchronous, but is called synchronously, so it would never run: use AsyncClaimlock (client.as_async()), "
    "decorate the async function itself, or call asyncio.run() in a synchronous function"
)
_GENERATOR = (
    "{} is a generator, so it would run after the key is completed or the lock is released: use a function that "
    "consumes it"
)


def target(function: Any) -> Any:
    """The function behind a partial or a callable object."""
    while isinstance(function, functools.partial):
        function = function.func
    return function if hasattr(function, "__qualname__") else type(function).__call__


def is_async(function: Callable[..., object]) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(target(function))


def _is_generator(function: object) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def check_function(function: Callable[..., object], *, allow_async: bool) -> None:
    """Raises ``TypeError`` if calling the function would not run its body."""
    if not callable(function):
        raise TypeError(f"expected a function, got {type(function).__name__}: pass the function without calling it")
    if _is_generator(target(function)):
        raise TypeError(_GENERATOR.format(target(function).__qualname__))
    if not allow_async and is_async(function):
        raise TypeError(_ASYNC.format(target(function).__qualname__))


def _unstarted(value: object) -> TypeError | None:
    if inspect.iscoroutine(value) and inspect.getcoroutinestate(value) == inspect.CORO_CREATED:
        value.close()
        return TypeError(_ASYNC.format(value.__qualname__))
    # A generator expression has already evaluated its source, which may have been the work.
    if (inspect.isgenerator(value) or inspect.isasyncgen(value)) and value.__name__ != "<genexpr>":
        return TypeError(_GENERATOR.format(value.__qualname__))
    return None


def not_run(function: Callable[..., object], value: object) -> TypeError | None:
    """The error to raise if the returned value shows that the work has not run, so that its key can be freed.

    A function with statements of its own may have had an effect before returning a generator. That is treated as a
    result that cannot be stored, because freeing the key would repeat the effect.
    """
    error = _unstarted(value)
    return error if error and (inspect.iscoroutine(value) or _only_creates(function, value)) else None


def _only_creates(function: Callable[..., object], generator: Any) -> bool:
    """Whether the function is a decorated generator function, or a lambda that calls one directly."""
    inner = target(inspect.unwrap(target(function)))
    if inner.__name__ != "<lambda>":
        return _is_generator(inner)
    variables = inspect.getclosurevars(inner)
    used = [*variables.nonlocals.values(), *variables.globals.values()]
    return generator.__name__ in inner.__code__.co_names or any(map(_is_generator, used))


def check_result[T](value: T) -> T:
    """Raises ``TypeError`` if a locked function returned work that would run outside the lock."""
    if error := _unstarted(value):
        raise error
    return value


async def resolve(value: Any) -> Any:
    """Awaits the result of a call, including a coroutine that an async function returned without awaiting it."""
    if inspect.isawaitable(value):
        value = await value
    while inspect.iscoroutine(value):
        value = await value
    return value
