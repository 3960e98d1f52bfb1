"""Converts between Python values and protobuf messages."""

import functools
import hashlib
import json
import math
import os
import platform
import re
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta

from google.protobuf import duration_pb2, timestamp_pb2
from google.protobuf.message import Message

from ... import outcome
from ...errors import LockHolder, Loss, LossReason
from ...request import Duration, Effect, LockMode, LockRequest, OnLeaseOver, Request, Response
from ...v1 import coordination_pb2 as pb

FOREVER = 10 * 365 * 24 * 3600.0
"""An effectively infinite wait in seconds, small enough not to overflow any clock."""
_MAX_NAME_LENGTH = 255
_CONTROL_CHARACTER = re.compile(r"[\x00-\x1f\x7f-\x9f]")


def seconds(duration: Duration) -> float:
    """Converts a duration to seconds."""
    value = duration.total_seconds() if isinstance(duration, timedelta) else float(duration)
    if math.isnan(value):
        raise ValueError("duration is NaN: pass seconds or a timedelta")
    return value


def milliseconds(duration: Duration) -> int:
    """Rounds to whole milliseconds and clamps to ``FOREVER``."""
    return round(min(seconds(duration), FOREVER) * 1000)


def to_wire(duration: Duration) -> duration_pb2.Duration:
    """Rounds to nanoseconds and clamps to ``FOREVER``."""
    value = max(-FOREVER, min(seconds(duration), FOREVER))
    nanos = round(value * 1_000_000_000)
    whole = abs(nanos) // 1_000_000_000 * (1 if nanos >= 0 else -1)
    return duration_pb2.Duration(seconds=whole, nanos=nanos - whole * 1_000_000_000)


def from_wire(duration: duration_pb2.Duration) -> float:
    """Converts to seconds. Negative durations become zero."""
    return max(0.0, duration.seconds + duration.nanos / 1_000_000_000)


def wait_of(message: Message) -> float:
    """The message's ``wait`` in seconds, or zero if it has none."""
    return from_wire(message.wait) if "wait" in message.DESCRIPTOR.fields_by_name else 0.0  # type: ignore[attr-defined]


def when(timestamp: timestamp_pb2.Timestamp) -> datetime:
    """In UTC."""
    return timestamp.ToDatetime(tzinfo=UTC)


@functools.cache
def _default_holder(pid: int) -> str:
    host = platform.node().encode(errors="replace")[:230].decode(errors="ignore")
    return f"{host or 'unknown'} pid {pid}"


def claim_request(request: Request) -> pb.ClaimRequest:
    """Leaves the token and wait for the caller to set."""
    message = pb.ClaimRequest(
        tenant=request.tenant,
        scope=request.scope,
        key=request.key,
        operation=request.operation,
        holder=request.holder or _default_holder(os.getpid()),
        on_lease_over=_POLICIES[OnLeaseOver(request.on_lease_over)],
    )
    given = [name for name in ("json", "json_body", "body", "fingerprint") if getattr(request, name) is not None]
    if len(given) > 1:
        raise ValueError(f"{' and '.join(given)} are mutually exclusive")
    if request.json is not None:
        message.json_body = to_json(request.json)
    elif request.json_body is not None:
        text = request.json_body
        message.json_body = text.encode() if isinstance(text, str) else text
    elif request.body is not None:
        message.body = request.body
    elif request.fingerprint is not None:
        message.fingerprint = request.fingerprint
    if request.lease is not None:
        message.lease.CopyFrom(to_wire(request.lease))
    if request.retention is not None:
        message.retention.CopyFrom(to_wire(request.retention))
    return message


def lock_name(name: str) -> str:
    """The name to send. Text that the server would refuse only for its length or for not being ASCII is hashed."""
    # protobuf also accepts bytes, and reports other types itself.
    if not isinstance(name, str) or (name.isascii() and len(name) <= _MAX_NAME_LENGTH):
        return name
    try:
        encoded = name.encode()
    except UnicodeEncodeError:
        raise ValueError(f"the lock name {name!r} cannot be encoded as UTF-8") from None
    return name if _CONTROL_CHARACTER.search(name) else "utf8-sha256:" + hashlib.sha256(encoded).hexdigest()


def lock_request(lock: LockRequest) -> pb.AcquireLockRequest:
    """Leaves the token and wait for the caller to set."""
    message = pb.AcquireLockRequest(
        tenant=lock.tenant,
        resource=lock_name(lock.resource),
        holder=lock.holder or _default_holder(os.getpid()),
        mode=_MODES[LockMode(lock.mode)],
        max_holders=lock.max_holders,
    )
    if lock.lease is not None:
        message.lease.CopyFrom(to_wire(lock.lease))
    if lock.hold_at_least is not None:
        message.hold_at_least.CopyFrom(to_wire(lock.hold_at_least))
    if lock.lock_delay is not None:
        message.lock_delay.CopyFrom(to_wire(lock.lock_delay))
    return message


def to_json(value: object) -> bytes:
    """Serializes deterministically."""
    return json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":"), sort_keys=True).encode()


def stored_response(response: Response) -> pb.StoredResponse:
    stored = pb.StoredResponse(status=response.status, body=response.body)
    for name, value in response.headers:
        stored.headers.add(name=name, value=value)
    return stored


def response(stored: pb.StoredResponse) -> Response:
    return Response(
        status=stored.status,
        headers=tuple((header.name, header.value) for header in stored.headers),
        body=stored.body,
    )


def in_flight(message: pb.InFlight) -> outcome.InFlight:
    return outcome.InFlight(
        retry_after=from_wire(message.retry_after),
        lease_left=from_wire(message.lease_left),
        attempt=message.attempt,
        claimed_at=when(message.claimed_at) if message.HasField("claimed_at") else None,
        holder=message.holder,
    )


def replay(message: pb.Replay) -> outcome.Replay:
    return outcome.Replay(
        response=response(message.response) if message.HasField("response") else None,
        completed_at=when(message.completed_at) if message.HasField("completed_at") else None,
        retention_left=from_wire(message.retention_left),
        attempt=message.attempt,
    )


def uncertain(message: pb.Uncertain) -> outcome.Uncertain:
    return outcome.Uncertain(
        since=when(message.since) if message.HasField("since") else None,
        attempt=message.attempt,
        checkpoint=message.checkpoint,
        holder=message.holder,
    )


COMPLETED_BY_HOLDER = Loss(LossReason.COMPLETED, "its holder has already completed it")


def loss(lost: pb.Lost) -> Loss:
    if lost.completed_by_holder:
        return COMPLETED_BY_HOLDER
    return Loss(_REASONS.get(lost.reason, LossReason.UNKNOWN), lost.detail)


def holders(listed: Iterable[pb.LockHolder]) -> list[LockHolder]:
    shared = pb.LOCK_MODE_SHARED
    return [
        LockHolder(
            holder=holder.holder,
            fencing_token=holder.fencing_token,
            mode=LockMode.SHARED if holder.mode == shared else LockMode.EXCLUSIVE,
            held_for=from_wire(holder.held_for),
            lease_left=from_wire(holder.lease_left),
        )
        for holder in listed
    ]


EFFECTS = {Effect.NONE: pb.ABANDON_EFFECT_NONE, Effect.UNKNOWN: pb.ABANDON_EFFECT_UNKNOWN}

_POLICIES = {
    OnLeaseOver.TAKE_OVER: pb.LEASE_OVER_POLICY_TAKE_OVER,
    OnLeaseOver.MARK_UNCERTAIN: pb.LEASE_OVER_POLICY_MARK_UNCERTAIN,
}
_MODES = {LockMode.EXCLUSIVE: pb.LOCK_MODE_EXCLUSIVE, LockMode.SHARED: pb.LOCK_MODE_SHARED}
_REASONS: dict[int, LossReason] = {
    pb.LOSS_REASON_NOT_FOUND: LossReason.NOT_FOUND,
    pb.LOSS_REASON_TAKEN_OVER: LossReason.TAKEN_OVER,
    pb.LOSS_REASON_RELEASED: LossReason.RELEASED,
    pb.LOSS_REASON_FORCED: LossReason.FORCED,
    pb.LOSS_REASON_COMPLETED: LossReason.COMPLETED,
    pb.LOSS_REASON_LEASE_OVER: LossReason.LEASE_OVER,
}
