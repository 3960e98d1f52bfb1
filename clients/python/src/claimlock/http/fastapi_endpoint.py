"""Makes the claim between a FastAPI endpoint's dependencies and its body.

A final dependency cannot do this: FastAPI would run it even if an earlier one had been skipped for a missing header.
"""

import inspect
from collections.abc import Callable
from functools import partial, wraps
from types import MappingProxyType
from typing import Annotated, Any, Self

from anyio import from_thread, to_thread
from fastapi import BackgroundTasks, Cookie, Depends, Request, Response
from fastapi.dependencies.models import Dependant
from fastapi.dependencies.utils import get_dependant, get_typed_return_annotation, get_typed_signature
from fastapi.exceptions import RequestValidationError
from starlette.requests import HTTPConnection
from starlette.routing import get_name

from .asgi_exchange import EXCHANGE, Exchange
from .guard import EXECUTION, Answer
from .handle import AsyncHandle
from .handler_call import running

_GATED = "_claimlock_gated"
_CONNECTION = "claimlock_connection"
_SKIP = "claimlock.skip"


def ungated(endpoint: Any) -> Any:
    """Undoes ``gated``. Older versions of ``include_router`` rebuild each route from its endpoint."""
    return vars(endpoint)["__wrapped__"] if getattr(endpoint, _GATED, None) is endpoint else endpoint


def depends_on(path: str, calls: list[Any], dependency: object) -> bool:
    """Whether a route with this endpoint and these dependencies calls ``dependency``."""

    def has(dependant: Dependant) -> bool:
        return dependant.call == dependency or any(map(has, dependant.dependencies))

    return any(has(get_dependant(path=path, call=call)) for call in calls)


def gated(path: str, endpoint: Callable[..., Any], scope_dependency: Any) -> Callable[..., Any]:
    """Wraps an endpoint so that it runs only if the request is admitted."""
    dependencies = get_dependant(path=path, call=endpoint).dependencies
    claims = [each.name for each in dependencies if each.call is claim_of and each.name]
    late = [each.name for each in dependencies if _needs_claim(each)]

    def invoke(values: dict[str, Any]) -> Any:
        handle = _handle(values.pop(_CONNECTION))
        own = {name: value for name, value in values.items() if name not in added}
        return endpoint(**own, **dict.fromkeys(claims, handle))

    async def call_async(**values: Any) -> Any:
        scope = values[_CONNECTION].scope
        is_unclaimed = EXECUTION not in scope
        if response := await _admit(values[_CONNECTION]):
            return response
        with running(scope.get(EXECUTION), endpoint, is_unclaimed):
            return await invoke(values)

    def call_sync(**values: Any) -> Any:
        scope = values[_CONNECTION].scope
        is_unclaimed = EXECUTION not in scope
        if response := from_thread.run(_admit_for_thread, values[_CONNECTION]):
            return response
        with running(scope.get(EXECUTION), endpoint, is_unclaimed):
            return invoke(values)

    def call_generator(**values: Any) -> Any:
        return invoke(values)

    added = {_CONNECTION: Depends(_connection)}
    if scope_dependency is not None:
        added["claimlock_scope"] = scope_dependency
    wrapper: Any = call_async if _is(inspect.iscoroutinefunction, endpoint) else call_sync
    if _is(inspect.isgeneratorfunction, endpoint) or _is(inspect.isasyncgenfunction, endpoint):
        # A generator cannot return a replay, so it is skipped like a dependency that needs the claim.
        wrapper, added["claimlock_claim"] = call_generator, Depends(claim_of)

    def read_signature() -> inspect.Signature:
        keyword = inspect.Parameter.KEYWORD_ONLY
        declared = get_typed_signature(endpoint).parameters.values()
        parameters = [each.replace(kind=keyword) for each in declared if each.name not in claims]
        parameters += [inspect.Parameter(name, keyword, default=default) for name, default in added.items()]
        parameters.sort(key=lambda each: each.name in late)
        return inspect.Signature(parameters, return_annotation=get_typed_return_annotation(endpoint))

    wraps(endpoint)(wrapper)
    wrapper.__name__ = get_name(endpoint)
    wrapper.__signature__ = _DeferredSignature.of(read_signature)
    setattr(wrapper, _GATED, wrapper)
    return wrapper  # type: ignore[no-any-return]


class _DeferredSignature(inspect.Signature):
    """Resolves annotations on each use, as a function does, so ``include_router`` sees types that are defined later."""

    # A copy made by ``replace`` has none, and is an ordinary signature.
    _read: Callable[[], inspect.Signature] | None = None

    @classmethod
    def of(cls, read: Callable[[], inspect.Signature]) -> Self:
        current = read()
        signature = cls(list(current.parameters.values()), return_annotation=current.return_annotation)
        signature._read = read
        return signature

    @property
    def parameters(self) -> MappingProxyType[str, inspect.Parameter]:
        return self._read().parameters if self._read else super().parameters

    @property
    def return_annotation(self) -> Any:
        return self._read().return_annotation if self._read else super().return_annotation


def _is(kind: Callable[[Any], bool], call: Any) -> bool:
    while isinstance(call, partial):
        call = call.func
    return any(kind(each) or kind(inspect.unwrap(each)) for each in (call, type(inspect.unwrap(call)).__call__))


def _needs_claim(dependant: Dependant) -> bool:
    return dependant.call is claim_of or any(map(_needs_claim, dependant.dependencies))


async def _connection(connection: HTTPConnection) -> HTTPConnection:
    return connection


def _handle(connection: HTTPConnection) -> AsyncHandle | None:
    return getattr(connection.state, "idempotency", None)


async def _admit(connection: HTTPConnection, *, authenticated: bool = True) -> Response | None:
    exchange: Exchange | None = connection.scope.get(EXCHANGE)
    if exchange is None:
        return None
    admitted = await exchange.admit()
    exchange.answer_due = authenticated
    if not isinstance(admitted, Answer):
        return None
    # An empty task list keeps FastAPI from running the tasks that dependencies have queued.
    response = Response(admitted.response.body, admitted.response.status, background=BackgroundTasks())
    response.raw_headers = [(name.lower().encode("latin-1"), value) for name, value in admitted.response.headers]
    return response


async def _admit_for_thread(connection: HTTPConnection) -> Response | None:
    # Waiting duplicates must not exhaust the thread pool that the first request needs in order to finish.
    pool = to_thread.current_default_thread_limiter()
    pool.total_tokens += 1
    try:
        return await _admit(connection)
    finally:
        pool.total_tokens -= 1


async def _claim_early(request: Request) -> None:
    """Claims for a dependency that takes ``Claimed``, possibly before authentication has run.

    If there is no claim to give, that dependency must be skipped while all others still run. FastAPI does that only for
    an invalid parameter, so this invalidates one of ``claim_of``. ``resolve_skipped`` handles the resulting error.
    """
    outcome: Response | Exception | None
    try:
        outcome = await _admit(request, authenticated=False)
    except Exception as error:
        outcome = error
    if outcome is not None:
        request.scope[_SKIP] = outcome
        request.cookies[_SKIP] = "invalid"


async def claim_of(
    request: Request,
    claimed: Annotated[None, Depends(_claim_early)],
    skip: Annotated[int, Cookie(alias=_SKIP, include_in_schema=False)] = 0,
) -> AsyncHandle | None:
    """The dependency behind ``Claimed``."""
    if _SKIP in request.scope:
        raise RuntimeError("unsupported FastAPI version: a dependency was not skipped for a request without a claim")
    return _handle(request)


def resolve_skipped(request: Request, error: RequestValidationError) -> Response:
    """Returns the response that ``_claim_early`` held back, provided that nothing else failed validation."""
    outcome: Response | Exception | None = request.scope.get(_SKIP)
    if outcome is None:
        exchange, execution = request.scope.get(EXCHANGE), request.scope.get(EXECUTION)
        if exchange and execution and not exchange.answer_due and not execution.claim_used:
            # The key was claimed early and the endpoint never ran. The error may be a missing credential.
            execution.rejected = True
        raise error
    if others := [each for each in error.errors() if _SKIP not in each["loc"]]:
        raise RequestValidationError(others, body=error.body) from None
    if isinstance(outcome, Exception):
        raise outcome
    request.scope[EXCHANGE].answer_due = True
    return outcome
