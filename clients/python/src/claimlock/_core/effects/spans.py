"""The spans of steps and resumable functions, if the application uses OpenTelemetry."""

import functools
import sys
from typing import Any

from ...errors import CallPending


def error_type(error: BaseException) -> str:
    """Names the error that left a call or function pending. Unlike a message, a type holds no secret."""
    while isinstance(error, CallPending) and error.__cause__ is not None:
        error = error.__cause__
    return f"{type(error).__module__}.{type(error).__qualname__}".removeprefix("builtins.")


@functools.cache
def _tracer() -> Any:
    # It follows the global provider, also one that is set later.
    return sys.modules["opentelemetry.trace"].get_tracer("claimlock")


class Span:
    """A context manager for one step or run. The span is current inside it."""

    outcome = "replayed"
    """What is reported unless an error leaves the block."""
    reference = ""
    _span: Any = None
    _token: Any = None

    def __init__(self, operation: str, name: str, *, link: str | None = None) -> None:
        """The span of a resumer's run starts a trace, and links to the ``traceparent`` in ``link``."""
        self._operation, self._name, self._link = operation, name, link

    def __enter__(self) -> Span:
        if "opentelemetry.trace" not in sys.modules:
            return self
        from opentelemetry import context, trace
        from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

        parent, links = None, []
        if self._operation == "resume":
            parent = context.Context()
            request = TraceContextTextMapPropagator().extract({"traceparent": self._link or ""}, parent)
            target = trace.get_current_span(request).get_span_context()
            links = [trace.Link(target)] if target.is_valid else []
        span = _tracer().start_span(f"{self._operation} {self._name}", parent, links=links)
        # Without an SDK, the span would only hide the caller's context.
        if span.get_span_context().is_valid:
            self._span, self._token = span, context.attach(trace.set_span_in_context(span))
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self._span is None:
            return
        from opentelemetry import context, trace

        context.detach(self._token)
        if error is not None:
            self.outcome = "pending" if isinstance(error, CallPending) or self._operation == "resume" else "failed"
            self._span.set_attribute("error.type", error_type(error))
            self._span.set_status(trace.StatusCode.ERROR)
        self._span.set_attributes({"claimlock.reference": self.reference, "claimlock.outcome": self.outcome})
        self._span.end()
