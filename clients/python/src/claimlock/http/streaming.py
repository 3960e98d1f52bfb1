"""Completes a claim with a response whose body is an iterator, for Django, Flask and plain WSGI."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from dataclasses import replace
from typing import Any

from ..request import Response
from .client_adapter import run
from .guard import Execution
from .response_buffer import ResponseBuffer, ResponseWithheld

_log = logging.getLogger("claimlock.http")


async def settle_stream(
    execution: Execution[Any, Any], head: Callable[[], Response], chunks: AsyncIterator[bytes]
) -> Response | bytes | AsyncIterator[bytes]:
    """Returns a response to send instead, the whole body, or the chunks of a body that exceeds ``max_response``.

    In the last case the claim is completed before the final chunk. ``head`` returns the status and headers, which a
    WSGI application may set as late as its first chunk.
    """
    out = ResponseBuffer(execution.max_response)
    free = b""
    try:
        async for chunk in chunks:
            free = out.add(chunk)
            if not out.whole:
                break
        own = head()
    except (Exception, asyncio.CancelledError) as error:
        if verdict := await execution.fail(error):
            return verdict
        raise
    if not out.whole:
        return _tail(execution, own, chunks, out, free)
    own = replace(own, body=out.rest())
    verdict = await execution.finish(own)
    return own.body if verdict is own else verdict


async def _tail(
    execution: Execution[Any, Any], own: Response, chunks: AsyncIterator[bytes], out: ResponseBuffer, free: bytes
) -> AsyncIterator[bytes]:
    if free:
        yield free
    try:
        async for chunk in chunks:
            if free := out.add(chunk):
                yield free
    except (Exception, asyncio.CancelledError) as error:
        await execution.fail(error)
        raise
    if await execution.finish(own, whole=False) is not own:
        raise ResponseWithheld("the response's claim could not be completed")
    yield out.rest()


async def closing(chunks: AsyncIterator[bytes], *closers: Callable[[], Any]) -> AsyncIterator[bytes]:
    """Calls ``closers`` once the chunks are exhausted or fail."""
    try:
        async for chunk in chunks:
            yield chunk
    finally:
        for close in closers:
            close()


async def as_async(chunks: Iterable[bytes]) -> AsyncIterator[bytes]:
    """Never suspends, so ``run`` can drive it."""
    for chunk in chunks:
        yield chunk


class SyncTail(Iterator[bytes]):
    """Chunks for a WSGI server. Closing drains them, so the claim is completed even if the client disconnects."""

    def __init__(self, chunks: AsyncIterator[bytes]) -> None:
        self._chunks = chunks
        self._over = False

    def __next__(self) -> bytes:
        try:
            return run(anext(self._chunks))
        except BaseException as error:
            self._over = True
            if isinstance(error, StopAsyncIteration):
                raise StopIteration from None
            raise

    def close(self) -> None:
        while not self._over:
            try:
                next(self)
            except StopIteration:
                return
            except Exception:
                _log.exception("request failed after the client disconnected")
