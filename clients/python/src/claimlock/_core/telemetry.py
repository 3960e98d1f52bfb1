"""Passes the Rust client's records to ``logging`` and OpenTelemetry. Runs on the telemetry thread."""

import atexit
import contextlib
import logging
import sys
import threading
from functools import partial
from typing import TYPE_CHECKING, Any

from ..errors import Loss, LossReason
from . import failure, replies
from .background import Worker
lazy from . import runtime

if TYPE_CHECKING:
    from opentelemetry.context import Context
    from opentelemetry.trace import SpanContext

_log = logging.getLogger("claimlock")
# In seconds.
_FLUSH_TIMEOUT = 1.0


def emit(record: replies.Reply) -> None:
    match record:
        case ("log", level, text):
            _log.log(level, "%s", text)
        case ("span", *fields):
            _emit_call(*fields)


def flush(worker: Worker) -> None:
    """Waits briefly for the queued records. Call it from another thread."""
    if threading.current_thread() is not worker.thread:
        # The worker may be busy with an earlier batch of records, so this waits for one more round.
        worker.call_soon(partial(worker.call_soon, (is_flushed := threading.Event()).set))
        # gevent's hub cannot wait.
        with contextlib.suppress(Exception):
            is_flushed.wait(_FLUSH_TIMEOUT)


class _SentIds:
    """An ID generator that gives a span the ID that the server received, so that the server's span is its child."""

    def __init__(self, original: Any) -> None:
        self._original = original
        self.span_id = 0

    def generate_span_id(self) -> int:
        return self.span_id

    def __getattr__(self, name: str) -> Any:
        return getattr(self._original, name)


_call_tracer: tuple[object, Any] = (None, None)


def call_tracer() -> Any:
    """The tracer for the spans of calls, or None if the application's provider cannot be given a span's ID."""
    global _call_tracer
    provider = sys.modules["opentelemetry.trace"].get_tracer_provider()
    if _call_tracer[0] is not provider:
        # This runs before the provider's exit handler, which was registered earlier.
        atexit.register(runtime.flush_telemetry)
        # No other code uses this scope, so its tracer can have its own generator.
        tracer = provider.get_tracer("claimlock.rpc")
        if hasattr(tracer, "id_generator"):
            tracer.id_generator = _SentIds(tracer.id_generator)
        _call_tracer = provider, tracer if hasattr(tracer, "id_generator") else None
    return _call_tracer[1]


def _emit_call(service: str, method: str, parent: str, span_id: int, times: tuple[int, int], code: int) -> None:
    """The name and attributes are those of OpenTelemetry's gRPC instrumentation."""
    from opentelemetry import trace

    if (tracer := call_tracer()) is None:
        return
    _, trace_id, parent_id, flags = (int(part, 16) for part in parent.split("-"))
    caller = _context_of(trace.SpanContext(trace_id, parent_id, False, trace.TraceFlags(flags)))
    service = f"claimlock.v1.{service}"
    attributes = {"rpc.system": "grpc", "rpc.service": service, "rpc.method": method, "rpc.grpc.status_code": code}
    tracer.id_generator.span_id = span_id
    span = tracer.start_span(f"/{service}/{method}", caller, trace.SpanKind.CLIENT, attributes, start_time=times[0])
    if code:
        span.set_status(trace.StatusCode.ERROR, failure.code_name(code))
    span.end(times[1])


def emit_loss(parent: SpanContext, loss: Loss, fencing_token: int | None, at: int) -> None:
    """Records the loss of a lease in its holder's trace."""
    from opentelemetry import trace

    attributes: dict[str, str | int] = {
        "error.type": "lease_lost",
        "claimlock.outcome": "lost",
        "claimlock.loss_reason": "unconfirmed" if loss.reason is LossReason.NOT_RENEWED else loss.reason.value.lower(),
    }
    if fencing_token is not None:
        attributes["claimlock.fencing_token"] = fencing_token
    tracer = trace.get_tracer("claimlock")
    span = tracer.start_span("lease lost", _context_of(parent), attributes=attributes, start_time=at)
    span.set_status(trace.StatusCode.ERROR)
    span.end(at)


def _context_of(span: SpanContext) -> Context:
    from opentelemetry import context, trace

    return trace.set_span_in_context(trace.NonRecordingSpan(span), context.Context())
