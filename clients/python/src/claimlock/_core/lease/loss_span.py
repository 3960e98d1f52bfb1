"""Records the loss of a lease in its holder's trace."""

import asyncio
import contextlib
import logging
import time
from typing import TYPE_CHECKING

from ...errors import Loss, LossReason
from ..transport.wire import COMPLETED_BY_HOLDER
from .loss import CLOSED

if TYPE_CHECKING:
    from opentelemetry.trace import SpanContext


def record(parent: SpanContext | None, loss: Loss | None, fencing_token: int) -> None:
    """Does nothing without a parent, or if the holder itself ended the lease. Call on the core's loop."""
    if parent is None or loss is None or loss is CLOSED or loss is COMPLETED_BY_HOLDER:
        return
    reason = "unconfirmed" if loss.reason is LossReason.NOT_RENEWED else loss.reason.value.lower()
    # A span processor may block, which on the loop would delay renewals. The executor rejects work at process exit.
    with contextlib.suppress(RuntimeError):
        asyncio.get_running_loop().run_in_executor(None, _emit, parent, reason, fencing_token, time.time_ns())


def _emit(parent: SpanContext, reason: str, fencing_token: int, at: int) -> None:
    from opentelemetry import context, trace

    attributes: dict[str, str | int] = {
        "error.type": "lease_lost",
        "claimlock.outcome": "lost",
        "claimlock.fencing_token": fencing_token,
        "claimlock.loss_reason": reason,
    }
    try:
        holder = trace.set_span_in_context(trace.NonRecordingSpan(parent), context.Context())
        span = trace.get_tracer("claimlock").start_span("lease lost", holder, attributes=attributes, start_time=at)
        span.set_status(trace.StatusCode.ERROR)
        span.end(at)
    except Exception:
        logging.getLogger("claimlock").debug("recording a lost lease failed", exc_info=True)
