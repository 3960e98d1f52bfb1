"""Maps gRPC statuses and stream errors to exceptions."""

import re
from collections.abc import Iterable
from dataclasses import dataclass, field

from google.protobuf.message import DecodeError
from google.rpc import code_pb2, error_details_pb2, status_pb2

from ...errors import (
    CallFailed,
    DeadlineExceeded,
    Defect,
    ErrorKind,
    FieldViolation,
    Forbidden,
    Invalid,
    QuotaExceeded,
    ResponseLost,
    SealingKeyGone,
    Unauthenticated,
    Unavailable,
    Unimplemented,
)
from ...v1 import coordination_pb2 as pb
from .wire import from_wire

DOMAIN = "claimlock"
TOO_LARGE = "TOO_LARGE"
UNKNOWN_OUTCOME = "UNKNOWN_OUTCOME"
# The credential is unknown, expired or revoked.
CREDENTIAL_INVALID = "CREDENTIAL_INVALID"
# The server ended the request so that the client resends it. This is routine for long requests.
DRAINING = "DRAINING"
OVERLOADED = "OVERLOADED"
DATA_LOSS_UNACKNOWLEDGED = "DATA_LOSS_UNACKNOWLEDGED"
_DETAILS = "grpc-status-details-bin"

# grpc's messages for a connection that broke or was closed during a call.
_BROKEN = re.compile(
    r"received rst_stream|stream removed|stream closed|socket closed|connection reset|broken pipe|goaway|"
    r"transport closed|endpoint closed|connection (?:refused|aborted|closed)|peer closed|keepalive",
    re.IGNORECASE,
)
# grpc's messages for a proxy's temporary error, and for a response that ended without a status.
_PROXY_FAILURE = re.compile(r"http2 header with status: (?:408|429|500|502|503|504)|no status received", re.I)
# grpc does not say who created a status, so Envoy's own UNAVAILABLE is recognized by its message.
_PROXY_RESPONSE = re.compile(r"http2 header with status|no healthy upstream|upstream connect error", re.I)
_NOT_CONNECTED = re.compile(r"failed to connect|DNS resolution failed|errors resolving", re.I)
# grpc's messages for an HTTP response without a gRPC status.
_NO_GRPC = re.compile(r"http2 header with status|missing grpc-status|grpc-status header missing|content-type", re.I)


@dataclass(frozen=True)
class Details:
    """The error details of a gRPC status."""

    reason: str = ""
    """Empty if the status has no Claimlock ``ErrorInfo``, for example because a proxy sent it."""
    retry_after: float | None = None
    violations: tuple[FieldViolation, ...] = field(default=())
    not_executed: bool = False


def details_of(trailers: Iterable[tuple[str, str | bytes]]) -> Details:
    """Parses the error details in a call's trailers."""
    for name, value in trailers:
        if name == _DETAILS and isinstance(value, bytes):
            try:
                return _details(status_pb2.Status.FromString(value))
            except DecodeError:
                return Details()
    return Details()


def _details(status: status_pb2.Status) -> Details:
    reason, retry_after, violations, not_executed = "", None, [], False
    for detail in status.details:
        info = error_details_pb2.ErrorInfo()
        retry = error_details_pb2.RetryInfo()
        bad = error_details_pb2.BadRequest()
        if detail.Unpack(info) and info.domain == DOMAIN:
            reason = info.reason
            not_executed = info.metadata.get("not_executed") == "true"
        elif detail.Unpack(retry):
            retry_after = from_wire(retry.retry_delay)
        elif detail.Unpack(bad):
            violations += [FieldViolation(each.field, each.description) for each in bad.field_violations]
    return Details(reason, retry_after, tuple(violations), not_executed)


def failure(code: str, text: str, details: Details, endpoint: str) -> CallFailed:
    """Builds the exception for a gRPC status."""
    kind = _kind(code, text, details)
    lacks_reason = not details.reason
    if lacks_reason and _NO_GRPC.search(text) and kind is not ErrorKind.UNAVAILABLE:
        text = f"not a gRPC server: {text}"
    if lacks_reason:
        text = f"{endpoint}: {text}"
    # RESOURCE_EXHAUSTED proves that the call had no effect only if it came from the server.
    nothing_happened = kind in _NOTHING_HAPPENED and not (lacks_reason and kind is ErrorKind.QUOTA)
    nothing_happened |= details.reason == OVERLOADED and details.not_executed
    error = _CLASSES[kind](
        f"{text}{_advice(kind, details, text)}",
        kind=kind,
        code=code,
        reason=details.reason,
        retry_after=details.retry_after,
        nothing_happened=nothing_happened,
    )
    if isinstance(error, Invalid):
        error.violations = details.violations
    return error


def _kind(code: str, text: str, details: Details) -> ErrorKind:
    if code == "UNAVAILABLE" and details.reason in ("RESPONSE_LOST", "SEALING_KEY_GONE"):
        return ErrorKind(details.reason)
    is_broken = not details.reason and (_BROKEN.search(text) or _PROXY_FAILURE.search(text))
    if is_broken and code in ("UNKNOWN", "INTERNAL", "CANCELLED", "RESOURCE_EXHAUSTED"):
        return ErrorKind.UNAVAILABLE
    return _KINDS.get(code, ErrorKind.DEFECT)


def is_remote_outage(failed: CallFailed) -> bool:
    """Whether a server or proxy responded with this outage, as opposed to a connection failure or a timeout."""
    return isinstance(failed, Unavailable) and bool(failed.reason or _PROXY_RESPONSE.search(str(failed)))


def is_connect_failure(failed: CallFailed) -> bool:
    return bool(_NOT_CONNECTED.search(str(failed)))


def too_large(size: int) -> CallFailed:
    """The message exceeds the channel's size limit."""
    return Invalid(
        f"message too large ({size} bytes): store a reference instead",
        kind=ErrorKind.INVALID,
        code="INVALID_ARGUMENT",
        reason=TOO_LARGE,
        nothing_happened=True,
    )


def unknown_outcome(call: str) -> CallFailed:
    """The response has an unrecognized outcome, which must never be treated as a grant."""
    return Defect(
        f"unknown outcome in the {call} response: upgrade the client",
        kind=ErrorKind.DEFECT,
        code="INTERNAL",
        reason=UNKNOWN_OUTCOME,
    )


def deadline_exceeded(endpoint: str) -> CallFailed:
    return failure("DEADLINE_EXCEEDED", "deadline exceeded", Details(), endpoint)


def shed() -> CallFailed:
    text = "server overloaded: the client's concurrency limit was reached; the request was not sent"
    kind = ErrorKind.UNAVAILABLE
    return Unavailable(text, kind=kind, code="UNAVAILABLE", reason=OVERLOADED, retry_after=0.5, nothing_happened=True)


def no_response_in_overload() -> CallFailed:
    """Replaces a timeout or a connection error, so that no route fails open."""
    text = "server overloaded: no response; retry with the same token"
    return Unavailable(text, kind=ErrorKind.UNAVAILABLE, code="UNAVAILABLE", reason=OVERLOADED, retry_after=0.5)


def drained(endpoint: str) -> CallFailed:
    """The server ended a wait or a stream with OK in place of this error."""
    return failure("UNAVAILABLE", "connection is draining; reconnect and retry", Details(DRAINING, 0.1), endpoint)


def stream_is_down() -> CallFailed:
    """An ``end_on_close`` lease has no stream to renew on."""
    return Unavailable("KeepAlive stream is down", kind=ErrorKind.UNAVAILABLE, code="UNAVAILABLE")


def stream_broke(why: str) -> CallFailed:
    """The outcome of calls in flight on the stream is unknown."""
    return Unavailable(f"Pipeline stream failed: {why}", kind=ErrorKind.UNAVAILABLE, code="UNAVAILABLE")


def clone(failed: CallFailed) -> CallFailed:
    """Copies an error, so that each caller raises its own instance."""
    return type(failed)(
        str(failed),
        kind=failed.kind,
        code=failed.code,
        reason=failed.reason,
        retry_after=failed.retry_after,
        nothing_happened=failed.nothing_happened,
    )


def cancelled_for_fork() -> CallFailed:
    """The stream was idle or blocked at a fork, and was cancelled."""
    return Unavailable("stream cancelled by a fork", kind=ErrorKind.UNAVAILABLE, code="UNAVAILABLE")


def was_closed() -> CallFailed:
    return Unavailable("the client was closed", kind=ErrorKind.UNAVAILABLE, code="CANCELLED")


def of_unavailable(message: pb.Unavailable) -> CallFailed:
    """Converts a KeepAlive ``Unavailable`` response."""
    return Unavailable(
        "store unavailable",
        kind=ErrorKind.UNAVAILABLE,
        code="UNAVAILABLE",
        retry_after=from_wire(message.retry_after),
    )


def of_call_error(error: pb.CallError, endpoint: str) -> CallFailed:
    """Converts a per-request error from a stream."""
    code = code_pb2.Code.Name(error.code) if error.code in code_pb2.Code.values() else "UNKNOWN"
    retry_after = from_wire(error.retry_after) if error.HasField("retry_after") else None
    violations = tuple(FieldViolation(each.field, each.description) for each in error.invalid_fields.fields)
    return failure(code, error.message, Details(error.reason, retry_after, violations, error.not_executed), endpoint)


def _advice(kind: ErrorKind, details: Details, text: str) -> str:
    if kind is ErrorKind.UNAVAILABLE and not details.reason:
        if "certificate" in text.lower():
            return ". Check the host name and the TLS settings (CLAIMLOCK_CA_FILE, CLAIMLOCK_CLIENT_CERT_FILE)"
        return ". Is the server running, and is this its gRPC address (endpoint=, CLAIMLOCK_ENDPOINT)?"
    if kind is ErrorKind.UNAVAILABLE:
        return ". Retry later, or run `claimlock doctor` to diagnose"
    if kind is ErrorKind.DEADLINE_EXCEEDED:
        return ". Retry with the same token, or increase the timeout (call_timeout=, CLAIMLOCK_CALL_TIMEOUT)"
    if kind is ErrorKind.UNAUTHENTICATED:
        return ". Set credential= or CLAIMLOCK_CREDENTIAL to a valid credential"
    if kind is ErrorKind.UNIMPLEMENTED and not details.reason:
        return ". Check the gRPC address, or upgrade the server"
    if kind is ErrorKind.RESPONSE_LOST:
        return ". Do not retry: the work is done, and an operator must resolve the claim"
    if kind is ErrorKind.SEALING_KEY_GONE:
        return ". Restore the encryption key to the server's key file before retrying"
    return ""


_KINDS = {
    "INVALID_ARGUMENT": ErrorKind.INVALID,
    "UNAUTHENTICATED": ErrorKind.UNAUTHENTICATED,
    "PERMISSION_DENIED": ErrorKind.FORBIDDEN,
    "RESOURCE_EXHAUSTED": ErrorKind.QUOTA,
    "UNAVAILABLE": ErrorKind.UNAVAILABLE,
    "DEADLINE_EXCEEDED": ErrorKind.DEADLINE_EXCEEDED,
    "UNIMPLEMENTED": ErrorKind.UNIMPLEMENTED,
}
_NOTHING_HAPPENED = {
    ErrorKind.INVALID,
    ErrorKind.UNAUTHENTICATED,
    ErrorKind.FORBIDDEN,
    ErrorKind.QUOTA,
    ErrorKind.UNIMPLEMENTED,
}
_CLASSES: dict[ErrorKind, type[CallFailed]] = {
    ErrorKind.INVALID: Invalid,
    ErrorKind.UNAUTHENTICATED: Unauthenticated,
    ErrorKind.FORBIDDEN: Forbidden,
    ErrorKind.QUOTA: QuotaExceeded,
    ErrorKind.UNAVAILABLE: Unavailable,
    ErrorKind.RESPONSE_LOST: ResponseLost,
    ErrorKind.SEALING_KEY_GONE: SealingKeyGone,
    ErrorKind.DEADLINE_EXCEEDED: DeadlineExceeded,
    ErrorKind.UNIMPLEMENTED: Unimplemented,
    ErrorKind.DEFECT: Defect,
}
