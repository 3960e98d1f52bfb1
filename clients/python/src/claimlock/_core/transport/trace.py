"""Propagates the W3C trace context, using OpenTelemetry if it is installed."""

from __future__ import annotations

import functools
import sys
from typing import Any

_HEADERS = ("traceparent", "tracestate")


@functools.cache
def _propagator() -> Any:
    try:
        from opentelemetry.trace.propagation import tracecontext
    except ImportError:
        return None
    return tracecontext.TraceContextTextMapPropagator()


def context(traceparent: str | None) -> tuple[tuple[str, str], ...]:
    """Returns metadata for the current span, falling back to the configured ``traceparent``."""
    # No span can exist unless the application has imported OpenTelemetry and entered a context.
    current = getattr(sys.modules.get("opentelemetry.context"), "get_current", None)
    if current is not None and current() and (propagator := _propagator()) is not None:
        carrier: dict[str, str] = {}
        propagator.inject(carrier)
        if "traceparent" in carrier:
            return tuple((name, carrier[name]) for name in _HEADERS if name in carrier)
    return (("traceparent", traceparent),) if traceparent else ()
