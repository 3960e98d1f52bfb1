"""Multiplexes calls over Pipeline streams. Runs on the core's loop.

Calls that do not wait share one stream. Waiters use separate streams, so that they cannot block the Complete or
ReleaseLock they are waiting for. Streams open on demand, and are replaced after they break, time out or start
draining, and with their channel. Calls on a broken stream are retried like unary RPCs on a broken connection.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Any

from google.protobuf.message import Message

from ...errors import CallFailed, ErrorKind
from ...v1 import coordination_pb2 as pb
from . import failure, trace
from .call import set_remaining_wait
from .channel import MAX_MESSAGE
from .stream import QueuedMessage
from .transport import Transport
from .wire import to_wire, wait_of

log = logging.getLogger("claimlock")

# Durations are in seconds. How long to use unary RPCs if the server does not implement Pipeline.
_REOPEN_DELAY = 60.0
# An unused stream is closed after this time.
_IDLE_TIMEOUT = 30.0
# A half-closed stream is cancelled if the server has not ended it within this time.
_CLOSE_TIMEOUT = 5.0
# Per stream. Below the number of pending requests at which the server stops reading.
_MAX_WAITERS = 9_000
# Maximum overhead of a PipelineRequest, in bytes. Most of it is for the longest tracestate.
_ENVELOPE = 32 * 1024
# Each method's field in PipelineRequest and PipelineResponse. Renewals stay unary, or they would queue behind these.
_FIELDS = {
    "Claim": "claim",
    "Complete": "complete",
    "Abandon": "abandon",
    "AcquireLock": "acquire_lock",
    "ReleaseLock": "release_lock",
}


class Pipeline:
    """Sends calls over Pipeline streams, falling back to unary RPCs."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._stream: _Stream | None = None
        self._waiter_streams: list[_Stream] = []
        self._last_request_id = 0
        self._unary_until = 0.0

    async def call(self, name: str, message: Any, deadline: float) -> Any:
        """Makes one attempt. ``deadline`` is on the loop's clock.

        Raises:
            CallFailed: the attempt failed.
        """
        now = asyncio.get_running_loop().time()
        if name in _FIELDS and now >= self._unary_until and message.ByteSize() <= MAX_MESSAGE - _ENVELOPE:
            await self._transport.ready(deadline)
            wait = wait_of(message)
            stream = self._waiter_stream() if wait > 0 else self._primary_stream()
            result = await self._send(stream, name, message, deadline)
            if isinstance(result, CallFailed):
                raise result
            if result is not None:
                return stream.unwrap(name, result)
            if wait > 0:
                # Subtract the time already spent on the stream.
                set_remaining_wait(message, wait - (asyncio.get_running_loop().time() - now))
        return await self._transport.call(name, message, deadline)

    def _primary_stream(self) -> _Stream:
        if self._stream is None or not self._stream.is_usable():
            self._stream = _Stream(self._transport, self._on_unsupported)
        return self._stream

    def _waiter_stream(self) -> _Stream:
        """Returns a stream with capacity for another waiter."""
        streams = self._waiter_streams = [stream for stream in self._waiter_streams if stream.is_usable()]
        for stream in streams:
            if stream.in_flight < _MAX_WAITERS:
                return stream
        streams.append(_Stream(self._transport, self._on_unsupported))
        return streams[-1]

    async def _send(
        self, stream: _Stream, name: str, message: Message, deadline: float
    ) -> pb.PipelineResponse | CallFailed | None:
        """Returns the response or error, or None to fall back to a unary RPC."""
        loop = asyncio.get_running_loop()
        self._last_request_id += 1
        request_id = self._last_request_id
        carried: dict[str, Any] = {_FIELDS[name]: message}
        carried.update(trace.context(self._transport.config.traceparent))
        result = stream.send(
            pb.PipelineRequest(request_id=request_id, timeout=to_wire(deadline - loop.time()), **carried)
        )
        timer = loop.call_at(deadline, stream.on_deadline, result)
        try:
            return await result
        finally:
            timer.cancel()
            stream.cancel(request_id)

    def _on_unsupported(self) -> None:
        self._unary_until = asyncio.get_running_loop().time() + _REOPEN_DELAY


_ResponseFuture = asyncio.Future["pb.PipelineResponse | CallFailed | None"]


class _Stream:
    """A Pipeline stream and its pending calls."""

    def __init__(self, transport: Transport, on_unsupported: Callable[[], None]) -> None:
        self._accepts_calls = True
        self._on_unsupported = on_unsupported
        self._waiting: dict[int, tuple[_ResponseFuture, QueuedMessage[pb.PipelineRequest]]] = {}
        self._is_opened = False
        self._has_responded = False
        self._was_used = False
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(_IDLE_TIMEOUT, self._check_idle)
        self._channel = transport.primary
        self._stream = transport.open_pipeline(self._opened, self._on_message, self._end, lambda: bool(self._waiting))

    @property
    def in_flight(self) -> int:
        return len(self._waiting)

    def is_usable(self) -> bool:
        """Whether the stream accepts new calls."""
        if self._accepts_calls and self._channel.is_retired:
            self._accepts_calls = False
            self._close_if_done()
        return self._accepts_calls

    def send(self, request: pb.PipelineRequest) -> _ResponseFuture:
        result: _ResponseFuture = self._loop.create_future()
        self._was_used = True
        self._waiting[request.request_id] = result, self._stream.send(request)
        return result

    def cancel(self, request_id: int) -> None:
        """Dequeues a pending call, or sends a cancellation if it was already sent."""
        pending = self._waiting.pop(request_id, None)
        if pending is not None:
            _, unsent = pending
            if unsent.take() is None:
                self._stream.send(pb.PipelineRequest(request_id=request_id, cancel=pb.CancelCall()))
            self._close_if_done()

    def on_deadline(self, result: _ResponseFuture) -> None:
        if not result.done():
            # Behind a proxy, a new stream can reach another server even on the same connection.
            self._accepts_calls = False
            result.set_result(self._channel.timed_out())

    def unwrap(self, name: str, result: pb.PipelineResponse) -> Any:
        which = result.WhichOneof("result")
        if which == "error":
            raise self._channel.record(failure.of_call_error(result.error, self._channel.route.endpoint.url))
        if which != _FIELDS[name]:
            raise failure.unknown_outcome(name)
        return getattr(result, which)

    def _opened(self) -> None:
        self._is_opened = True

    def _on_message(self, response: pb.PipelineResponse) -> None:
        self._has_responded = True
        # The call had no effect, and the client may have a new credential by now.
        is_credential_error = response.error.reason == failure.CREDENTIAL_INVALID
        if is_credential_error or response.error.reason == failure.DRAINING:
            # Pending calls finish here. New calls open a new stream with the current credential.
            self._accepts_calls = False
        # Absent if the call was cancelled.
        pending = self._waiting.pop(response.request_id, None)
        if pending is not None:
            result, _ = pending
            _resolve(result, None if is_credential_error else response)
        self._close_if_done()

    def _check_idle(self) -> None:
        """Closes the stream if it has been idle since the last check."""
        if not self._waiting and not self._was_used:
            self._accepts_calls = False
            self._close_if_done()
            return
        self._was_used = False
        self._timer = self._loop.call_later(_IDLE_TIMEOUT, self._check_idle)

    def _close_if_done(self) -> None:
        if not self._accepts_calls and not self._waiting:
            self._timer.cancel()
            # Half-close: cancelling could make the server roll back a grant that was already delivered.
            self._stream.finish()
            self._timer = self._loop.call_later(_CLOSE_TIMEOUT, self._stream.close)

    def _end(self, error: Exception | None) -> None:
        self._accepts_calls = False
        waiting, self._waiting = self._waiting, {}
        if waiting:
            log.debug("Pipeline stream ended: %s", error or "closed by the server")
        # The server ends a stream that has pending calls with OK only to drain it.
        cause = self._call_error(error or failure.drained(self._channel.route.endpoint.url))
        for result, _ in waiting.values():
            _resolve(result, None if cause is None else failure.clone(cause))
        self._timer.cancel()
        self._stream.close()

    def _call_error(self, error: Exception) -> CallFailed | None:
        """The error for the pending calls, or None to resend each as a unary RPC."""
        if isinstance(error, CallFailed):
            if error.kind is ErrorKind.UNIMPLEMENTED and not self._has_responded:
                self._on_unsupported()
                return None
            if error.kind is ErrorKind.INVALID:
                # One request could not be decoded, but the status does not say which.
                return None
            # If the stream was never accepted, each call fails as a unary RPC would have.
            was_refused = not self._has_responded and (error.nothing_happened or not self._is_opened)
            if was_refused and error.kind in (ErrorKind.QUOTA, ErrorKind.UNAUTHENTICATED):
                # The error concerns the stream or its credential, not the calls.
                return None
            if error.kind is ErrorKind.UNAVAILABLE or was_refused:
                return error
        # The outcome of the individual calls is unknown.
        return failure.stream_broke(str(error))


def _resolve(result: _ResponseFuture, value: pb.PipelineResponse | CallFailed | None) -> None:
    if not result.done():
        result.set_result(value)
