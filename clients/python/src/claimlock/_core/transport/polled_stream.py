"""A bidirectional stream that runs on grpc's polling thread, so that computing threads delay it less.

With grpc's public API, each message passes between a sender, the polling thread and a reader, which also share two
locks. Every hand-off waits for the GIL, and a stream has only one send and one read in progress. With a computing
thread for each lease, a round of renewals then takes longer than the lease. Here the polling thread starts the next
batch of operations as soon as one completes. grpc has no public API for that.

A fork needs no special care, because it pauses both the polling thread and the core's.
"""

from __future__ import annotations

import asyncio
import collections
import importlib
import inspect
import os
import threading
from collections.abc import Callable
from typing import Any, Generic

from ..util import clock
from ..util.forks import grpc
from .stream import QueuedMessage, Received, Sent, post

cygrpc: Any = importlib.import_module("grpc._cython.cygrpc")

# The private attributes of a grpc method, and the parameters of the first, which starts a call.
_ATTRIBUTES = ("_managed_call", "_method", "_context", "_registered_call_handle", "_response_deserializer")
_PARAMETERS = "flags method host deadline metadata credentials operations event_handler context _registered_call_handle"
# A stream is starved if starting a batch takes this many seconds on average, which is time spent waiting for the GIL.
_STARVED = 0.01
# With more responses than this due, reads are not delayed, because the server could stop reading too.
_MAX_PAIRED = 500
_CODE_NAMES = {code.value[0]: code.name for code in grpc.StatusCode}


def is_supported(method: Any) -> bool:
    """False if the application intercepts grpc calls, or if grpc has changed its private API."""
    if not all(hasattr(method, name) for name in _ATTRIBUTES):
        return False
    return " ".join(inspect.signature(method._managed_call).parameters) == _PARAMETERS


class PolledStream(Generic[Sent, Received]):
    """Behaves like :class:`.Stream`, for a method that responds to every message."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        method: Any,
        metadata: tuple[tuple[str, str], ...],
        failed: Callable[[str, str, Any], Exception],
        on_open: Callable[[], None],
        on_message: Callable[[Received], None],
        on_end: Callable[[Exception | None], None],
    ) -> None:
        """The callbacks run on the loop. ``failed`` converts a status code, message and trailers to an exception."""
        self._pid = os.getpid()
        self._loop = loop
        self._failed, self._on_open, self._on_message, self._on_end = failed, on_open, on_message, on_end
        self._parse = method._response_deserializer
        self._unsent: collections.deque[QueuedMessage[Sent] | None] = collections.deque()
        self._received: collections.deque[bytes] = collections.deque()
        # The headers are the first send and the first read.
        self._is_sending = self._is_reading = True
        self._is_delivering = False
        self._unanswered = 0
        self._is_finished = False
        self._status: Any = None
        # In this order, a rejected stream gets its status before its empty headers, and is not reported as open.
        batches = (
            (cygrpc.ReceiveStatusOnClientOperation(0),),
            (cygrpc.SendInitialMetadataOperation(metadata, 0),),
            (cygrpc.ReceiveInitialMetadataOperation(0),),
        )
        self._pending = len(batches)
        self._lock = threading.Lock()
        began = clock.monotonic()
        with self._lock:
            flags, handle = cygrpc.PropagationConstants.GRPC_PROPAGATE_DEFAULTS, method._registered_call_handle
            self._call = method._managed_call(
                flags, method._method, None, None, metadata, None, batches, self._on_event, method._context, handle
            )
            # A moving average of the time that it takes to start a batch.
            self._batch_cost = (clock.monotonic() - began) / len(batches)

    def send(self, message: Sent) -> QueuedMessage[Sent]:
        self._enqueue(unsent := QueuedMessage(message))
        return unsent

    def finish(self) -> None:
        """Half-closes the stream and lets the server end it."""
        self._enqueue(None)
        self._is_finished = True

    def close(self) -> None:
        """Cancels the stream."""
        self._call.cancel(cygrpc.StatusCode.cancelled, "cancelled by the client")

    def _enqueue(self, unsent: QueuedMessage[Sent] | None) -> None:
        if not self._is_finished:
            self._unsent.append(unsent)
            # Queues this iteration's other messages first, so that the polling thread sends them.
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        # Waiting for the lock would give up the GIL. The polling thread clears the flag before it checks the queue.
        if not self._is_sending:
            with self._lock:
                self._advance()

    def _advance(self) -> None:
        """Starts the next send and the next read, unless they are in progress.

        A batch waits for the GIL twice, whatever its size, so a starved stream pairs each read with a send. Other
        streams do not, because the next send then has to wait for a response.
        """
        sends: list[Any] = []
        reads: list[Any] = []
        while self._unsent and not self._is_sending:
            if (unsent := self._unsent.popleft()) is None:
                sends = [cygrpc.SendCloseFromClientOperation(0)]
            elif (message := unsent.take()) is not None:
                sends = [cygrpc.SendMessageOperation(message.SerializeToString(), 0)]
            self._is_sending = bool(sends)
        pairs = self._batch_cost > _STARVED and self._unanswered < _MAX_PAIRED
        waits_for_send = pairs and self._unsent and not sends
        if not self._is_reading and not waits_for_send:
            reads = [cygrpc.ReceiveMessageOperation(0)]
            self._is_reading = True
        self._unanswered += len(sends)
        for batch in [sends + reads] if pairs else [sends, reads]:
            began = clock.monotonic()
            if batch and self._status is None and self._call.operate(batch, self._on_event):
                self._pending += 1
                self._batch_cost += (clock.monotonic() - began - self._batch_cost) / 4

    def _on_event(self, event: Any) -> bool:
        """Handles a completed batch on the polling thread. Returns whether the call needs no more polling."""
        # grpc runs the handlers of inherited calls in a forked child.
        if os.getpid() != self._pid:
            return False
        with self._lock:
            self._pending -= 1
            for operation in event.batch_operations:
                self._complete(operation, event.success)
            self._advance()
            if self._pending:
                return False
        post(self._loop, self._end)
        return True

    def _complete(self, operation: Any, is_ok: bool) -> None:
        kind, kinds = operation.type(), cygrpc.OperationType
        if kind == kinds.receive_status_on_client:
            self._status = operation
        elif kind == kinds.receive_initial_metadata:
            self._is_reading = False
            if self._status is None and is_ok:
                post(self._loop, self._on_open)
        elif kind != kinds.receive_message:
            self._is_sending = False
        elif (data := operation.message()) is not None:
            self._is_reading = False
            self._unanswered = max(self._unanswered - 1, 0)
            self._received.append(data)
            if not self._is_delivering:
                self._is_delivering = True
                post(self._loop, self._deliver)

    def _deliver(self) -> None:
        # Waking the loop costs the polling thread a wait for the GIL, so the loop checks a starved stream by itself.
        self._is_delivering = self._batch_cost > _STARVED and self._unanswered > 0 and self._pending > 0
        if self._is_delivering:
            self._loop.call_later(_STARVED, self._deliver)
        while self._received:
            self._on_message(self._parse(self._received.popleft()))

    def _end(self) -> None:
        self._deliver()
        status = self._status
        code = _CODE_NAMES.get(status.code(), "UNKNOWN")
        self._on_end(None if code == "OK" else self._failed(code, status.details(), status.trailing_metadata()))
