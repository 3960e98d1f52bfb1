"""Converts, buffers and stores Django responses under WSGI and ASGI."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from typing import Any, Protocol, cast

from asgiref.sync import iscoroutinefunction, sync_to_async
from django.http import HttpRequest, HttpResponse, StreamingHttpResponse
from django.http.response import HttpResponseBase

from ..request import Response
from .client_adapter import AsyncAdapter, BlockingAdapter, ClientAdapter
from .guard import Execution
from .response import has_content
from .streaming import SyncTail, as_async, closing, settle_stream
from .tasks import keep, log_failure

_log = logging.getLogger("claimlock.http")

_END = object()


class ServerInterface(Protocol):
    """Abstracts the differences between WSGI and ASGI."""

    def port(self, client: Any) -> ClientAdapter[Any]:
        """Returns the adapter for the client."""

    async def call(self, function: Callable[..., Any], *args: Any) -> Any:
        """Calls application code that may query the database."""

    async def respond(self, request: HttpRequest) -> HttpResponseBase:
        """Calls the inner middleware and the view."""

    def chunks(self, response: StreamingHttpResponse) -> AsyncIterator[bytes]:
        """Iterates over a streaming body."""

    def stream(self, response: StreamingHttpResponse, body: bytes) -> None:
        """Puts a buffered body back into a streaming response."""

    def tail(self, chunks: AsyncIterator[bytes]) -> Any:
        """Wraps the remaining chunks in the iterator type that the server expects."""


class WsgiInterface:
    """The WSGI implementation. It never suspends, so ``run`` can drive it."""

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        self._get_response = get_response

    def port(self, client: Any) -> ClientAdapter[Any]:
        return BlockingAdapter(client)

    async def call(self, function: Callable[..., Any], *args: Any) -> Any:
        return function(*args)

    async def respond(self, request: HttpRequest) -> HttpResponseBase:
        return self._get_response(request)

    def chunks(self, response: StreamingHttpResponse) -> AsyncIterator[bytes]:
        return as_async(response)

    def stream(self, response: StreamingHttpResponse, body: bytes) -> None:
        response.streaming_content = [body]

    def tail(self, chunks: AsyncIterator[bytes]) -> Iterator[bytes]:
        return SyncTail(chunks)


class AsgiInterface:
    """The ASGI implementation."""

    def __init__(self, get_response: Callable[[HttpRequest], Awaitable[HttpResponseBase]]) -> None:
        self._get_response = get_response

    def port(self, client: Any) -> ClientAdapter[Any]:
        return AsyncAdapter(client)

    async def call(self, function: Callable[..., Any], *args: Any) -> Any:
        return function(*args) if iscoroutinefunction(function) else await sync_to_async(lambda: function(*args))()

    async def respond(self, request: HttpRequest) -> HttpResponseBase:
        return await self._get_response(request)

    async def chunks(self, response: StreamingHttpResponse) -> AsyncIterator[bytes]:
        content: Any = response.streaming_content
        if response.is_async:
            async for chunk in content:
                yield chunk
            return
        next_of = sync_to_async(partial(next, iter(content), _END))
        while (chunk := await next_of()) is not _END:
            yield chunk

    def stream(self, response: StreamingHttpResponse, body: bytes) -> None:
        response.streaming_content = as_async([body]) if response.is_async else [body]

    def tail(self, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        return _AsyncTail(chunks)


def response_of(response: HttpResponseBase | Response, body: bytes | None = None) -> Response:
    """Converts a Django response for storage."""
    if isinstance(response, Response):
        return response
    headers = [(name, value.encode("latin-1")) for name, value in response.items()]
    headers += [("Set-Cookie", cookie.OutputString().encode("latin-1")) for cookie in response.cookies.values()]
    return Response(response.status_code, headers, _content(response) if body is None else body)


def _content(response: HttpResponseBase) -> bytes:
    return (
        response.getvalue() if isinstance(response, StreamingHttpResponse) else bytes(getattr(response, "content", b""))
    )


def django_response(response: Response, instead_of: HttpResponseBase | None = None) -> HttpResponse:
    """Builds a Django response, which takes over the close callbacks of ``instead_of``."""
    made = HttpResponse(response.body, status=response.status)
    if not any(name.lower() == "content-type" for name, _ in response.headers):
        del made["Content-Type"]
    for name, value in response.headers:
        if name.lower() == "content-length" and not has_content(response.status):
            continue
        text = value.decode("latin-1")
        if name.lower() == "set-cookie":
            made.cookies.load(text)
            continue
        # Django keeps one value per header. A comma-separated list is equivalent (RFC 9110, section 5.2).
        made[name] = f"{made[name]}, {text}" if _repeated(made, name) else text
    if instead_of is not None:
        _closers(made).extend(_take_closers(instead_of))
    return made


def _repeated(made: HttpResponse, name: str) -> bool:
    return name in made and name.lower() != "content-type"


async def settle(
    execution: Execution[HttpRequest, Any], response: HttpResponseBase, side: ServerInterface
) -> HttpResponseBase:
    """Completes the claim with the response. Returns the response to send."""
    if not isinstance(response, StreamingHttpResponse):
        own = response_of(response)
        verdict = await execution.finish(own)
        return response if verdict is own else django_response(verdict, response)
    result = await settle_stream(execution, partial(response_of, response, b""), side.chunks(response))
    if isinstance(result, Response):
        return django_response(result, response)
    if isinstance(result, bytes):
        side.stream(response, result)
    else:
        response.streaming_content = side.tail(closing(result, *_take_closers(response)))
    return response


def close_unsent(work: asyncio.Task[HttpResponseBase]) -> None:
    """A task callback that closes the resources of a response whose client has disconnected."""
    if work.cancelled() or work.exception() is not None:
        log_failure(work)
        return
    for close in _take_closers(work.result()):
        keep(sync_to_async(close)())


def _take_closers(response: HttpResponseBase) -> list[Callable[[], Any]]:
    """Removes and returns the close callbacks, which Django could otherwise run before the body is consumed."""
    closers = _closers(response)
    taken = list(closers)
    closers.clear()
    return taken


def on_close(response: HttpResponseBase, close: Callable[[], Any]) -> None:
    """Registers a callback to run when Django closes the response."""
    _closers(response).append(close)


def _closers(response: HttpResponseBase) -> list[Callable[[], Any]]:
    closers: list[Callable[[], Any]] = cast("Any", response)._resource_closers
    return closers


class _AsyncTail(AsyncIterator[bytes]):
    """Consumes chunks in a separate task, one ahead of the reader, and drains them if the reader disconnects."""

    def __init__(self, chunks: AsyncIterator[bytes]) -> None:
        self._queue: asyncio.Queue[bytes | BaseException | None] = asyncio.Queue(maxsize=1)
        self._gone = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        keep(self._work(chunks))

    async def _work(self, chunks: AsyncIterator[bytes]) -> None:
        try:
            async for chunk in chunks:
                await self._put(chunk)
            await self._put(None)
        except Exception as error:
            if self._gone.is_set():
                _log.exception("request failed after the client disconnected")
            await self._put(error)

    async def _put(self, item: bytes | BaseException | None) -> None:
        if self._gone.is_set():
            return
        put, gone = asyncio.ensure_future(self._queue.put(item)), asyncio.ensure_future(self._gone.wait())
        await asyncio.wait({put, gone}, return_when=asyncio.FIRST_COMPLETED)
        put.cancel()
        gone.cancel()

    async def __anext__(self) -> bytes:
        item = await self._queue.get()
        if item is None:
            raise StopAsyncIteration
        if isinstance(item, BaseException):
            raise item
        return item

    def close(self) -> None:
        # Django closes responses on another thread.
        self._loop.call_soon_threadsafe(self._gone.set)
