"""A bidirectional stream that runs on grpc's polling thread, so that computing threads delay it less.

With grpc's public API, each message passes between a sender, the polling thread and a reader, which also share two
locks. Every hand-off waits for the GIL, and a stream has only one send and one read in progress. With a computing
thread for each lease, a round of renewals then takes longer than the lease. Here the polling thread starts the next
operation as soon as one completes. grpc has no public API for that.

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

from ..util.forks import grpc
from .stream import Received, Sent, post

cygrpc: Any = importlib.import_module("grpc._cython.cygrpc")

# The private attributes of a grpc method, and the parameters of the first, which starts a call.
_ATTRIBUTES = ("_managed_call", "_method", "_context", "_registered_call_handle", "_response_deserializer")
_PARAMETERS = "flags method host deadline metadata credentials operations event_handler context _registered_call_handle"
_CODE_NAMES = {code.value[0]: code.name for code in grpc.StatusCode}


def is_supported(method: Any) -> bool:
    """False if the application intercepts grpc calls, or if grpc has changed its private API."""
    if not all(hasattr(method, name) for name in _ATTRIBUTES):
        return False
    return " ".join(inspect.signature(method._managed_call).parameters) == _PARAMETERS


class PolledStream(Generic[Sent, Received]):
    """Behaves like :class:`.Stream`, except that a queued message cannot be withdrawn."""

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
        self._unsent: collections.deque[bytes | None] = collections.deque()
        self._received: collections.deque[bytes] = collections.deque()
        # The headers are the first send.
        self._is_sending = True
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
        with self._lock:
            flags, handle = cygrpc.PropagationConstants.GRPC_PROPAGATE_DEFAULTS, method._registered_call_handle
            self._call = method._managed_call(
                flags, method._method, None, None, metadata, None, batches, self._on_event, method._context, handle
            )

    def send(self, message: Sent) -> None:
        self._enqueue(message.SerializeToString())

    def finish(self) -> None:
        """Half-closes the stream and lets the server end it."""
        self._enqueue(None)
        self._is_finished = True

    def close(self) -> None:
        """Cancels the stream."""
        self._call.cancel(cygrpc.StatusCode.cancelled, "cancelled by the client")

    def _enqueue(self, data: bytes | None) -> None:
        if not self._is_finished:
            self._unsent.append(data)
            # Queues this iteration's other messages first, so that the polling thread sends them.
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        # Waiting for the lock would give up the GIL. The polling thread clears the flag before it checks the queue.
        if not self._is_sending:
            with self._lock:
                self._send_next()

    def _send_next(self) -> None:
        if self._unsent and not self._is_sending:
            self._is_sending = True
            data = self._unsent.popleft()
            send = cygrpc.SendCloseFromClientOperation(0) if data is None else cygrpc.SendMessageOperation(data, 0)
            self._start(send)

    def _start(self, operation: Any) -> None:
        if self._status is None and self._call.operate((operation,), self._on_event):
            self._pending += 1

    def _on_event(self, event: Any) -> bool:
        """Handles a completed batch on the polling thread. Returns whether the call needs no more polling."""
        # grpc runs the handlers of inherited calls in a forked child.
        if os.getpid() != self._pid:
            return False
        (operation,) = event.batch_operations
        kind, kinds = operation.type(), cygrpc.OperationType
        with self._lock:
            self._pending -= 1
            if kind == kinds.receive_status_on_client:
                self._status = operation
            elif kind == kinds.receive_initial_metadata:
                if self._status is None and event.success:
                    post(self._loop, self._on_open)
                self._start(cygrpc.ReceiveMessageOperation(0))
            elif kind == kinds.receive_message:
                if (data := operation.message()) is not None:
                    self._received.append(data)
                    # Waking the loop gives up the GIL, so do it once for a batch.
                    if len(self._received) == 1:
                        post(self._loop, self._deliver)
                    self._start(cygrpc.ReceiveMessageOperation(0))
            elif event.success:
                self._is_sending = False
                self._send_next()
            if self._pending:
                return False
        post(self._loop, self._end)
        return True

    def _deliver(self) -> None:
        while self._received:
            self._on_message(self._parse(self._received.popleft()))

    def _end(self) -> None:
        status = self._status
        code = _CODE_NAMES.get(status.code(), "UNKNOWN")
        self._on_end(None if code == "OK" else self._failed(code, status.details(), status.trailing_metadata()))
