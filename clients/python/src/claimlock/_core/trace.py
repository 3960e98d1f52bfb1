"""Propagates the W3C trace context, using OpenTelemetry if it is installed."""

import contextlib
import contextvars
import functools
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from .._native import Op
from . import telemetry

if TYPE_CHECKING:
    from opentelemetry.trace import SpanContext


@functools.cache
def _propagator() -> Any:
    try:
        from opentelemetry.trace.propagation import tracecontext
    except ImportError:
        return None
    return tracecontext.TraceContextTextMapPropagator()


def _has_context() -> bool:
    """No span can exist unless the application has imported OpenTelemetry and entered a context."""
    current = getattr(sys.modules.get("opentelemetry.context"), "get_current", None)
    return current is not None and bool(current())


def context() -> dict[str, str]:
    """The ``traceparent`` and ``tracestate`` of the current span, if there is one."""
    carrier: dict[str, str] = {}
    if _has_context() and (propagator := _propagator()) is not None:
        with contextlib.suppress(Exception):
            propagator.inject(carrier)
    return carrier


def attach(op: Op) -> None:
    """Makes the operation's calls join the caller's trace."""
    if _has_context() and (carrier := context()):
        op.set_trace(carrier, telemetry.call_tracer() is not None)


def sampled_span() -> SpanContext | None:
    """The IDs of the current span, if it is sampled."""
    if _has_context():
        with contextlib.suppress(Exception):
            span: SpanContext = sys.modules["opentelemetry.trace"].get_current_span().get_span_context()
            return span if span.is_valid and span.trace_flags.sampled else None
    return None


def detached[T](start: Callable[..., T], *args: object) -> T:
    """Calls ``start`` without the current span and baggage, so that its tasks, threads and RPCs belong to no request.

    Other context variables are kept.
    """
    if not _has_context():
        return start(*args)
    api, variables = sys.modules["opentelemetry.context"], contextvars.copy_context()
    variables.run(api.attach, api.Context())
    return variables.run(start, *args)
