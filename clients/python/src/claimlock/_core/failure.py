"""Converts the Rust client's failures to exceptions."""

from ..errors import (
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

UNKNOWN_OUTCOME = "UNKNOWN_OUTCOME"
OVERLOADED = "OVERLOADED"
DATA_LOSS_UNACKNOWLEDGED = "DATA_LOSS_UNACKNOWLEDGED"

# The gRPC statuses, by number.
_CODES = (
    *("OK", "CANCELLED", "UNKNOWN", "INVALID_ARGUMENT", "DEADLINE_EXCEEDED", "NOT_FOUND", "ALREADY_EXISTS"),
    *("PERMISSION_DENIED", "RESOURCE_EXHAUSTED", "FAILED_PRECONDITION", "ABORTED", "OUT_OF_RANGE", "UNIMPLEMENTED"),
    *("INTERNAL", "UNAVAILABLE", "DATA_LOSS", "UNAUTHENTICATED"),
)
_KINDS: dict[str, tuple[type[CallFailed], ErrorKind]] = {
    "Invalid": (Invalid, ErrorKind.INVALID),
    "Unauthenticated": (Unauthenticated, ErrorKind.UNAUTHENTICATED),
    "Forbidden": (Forbidden, ErrorKind.FORBIDDEN),
    "Quota": (QuotaExceeded, ErrorKind.QUOTA),
    "Unavailable": (Unavailable, ErrorKind.UNAVAILABLE),
    "ResponseLost": (ResponseLost, ErrorKind.RESPONSE_LOST),
    "SealingKeyGone": (SealingKeyGone, ErrorKind.SEALING_KEY_GONE),
    "DeadlineExceeded": (DeadlineExceeded, ErrorKind.DEADLINE_EXCEEDED),
    "Unimplemented": (Unimplemented, ErrorKind.UNIMPLEMENTED),
    "Defect": (Defect, ErrorKind.DEFECT),
}


def code_name(code: int) -> str:
    return _CODES[code]


def failure(
    rust_kind: str,
    code: int,
    text: str,
    reason: str,
    retry_after: float | None,
    nothing_happened: bool,
    violations: list[tuple[str, str]],
) -> CallFailed:
    if rust_kind == "NotGrpc":
        rust_kind = "Unimplemented" if code_name(code) == "UNIMPLEMENTED" else "Defect"
    error_class, kind = _KINDS[rust_kind]
    text = text.replace("which Client::from_env reads", "which Settings.from_env() reads")
    error = error_class(
        text + _advice(kind, reason, text),
        kind=kind,
        code=code_name(code),
        reason=reason,
        retry_after=retry_after,
        nothing_happened=nothing_happened,
    )
    if isinstance(error, Invalid):
        error.violations = tuple(FieldViolation(*each) for each in violations)
    return error


def interrupted(why: str = "the client was closed") -> CallFailed:
    return Unavailable(why, kind=ErrorKind.UNAVAILABLE, code="CANCELLED")


def was_shed(failed: CallFailed) -> bool:
    """Whether the client's own limit refused the call, so that it says nothing about the server."""
    return failed.reason == OVERLOADED and "the request was not sent" in str(failed)


def _advice(kind: ErrorKind, reason: str, text: str) -> str:
    if kind is ErrorKind.UNAVAILABLE and not reason:
        if "certificate" in text.lower():
            return ". Check the host name and the TLS settings (CLAIMLOCK_CA_FILE, CLAIMLOCK_CLIENT_CERT_FILE)"
        return ". Is the server running, and is this its gRPC address (endpoint=, CLAIMLOCK_ENDPOINT)?"
    if kind is ErrorKind.UNAVAILABLE:
        return ". Retry later, or run `claimlock doctor` to diagnose"
    if kind is ErrorKind.DEADLINE_EXCEEDED:
        return ". Retry with the same token, or increase the timeout (call_timeout=, CLAIMLOCK_CALL_TIMEOUT)"
    if kind is ErrorKind.UNAUTHENTICATED:
        return ". Set credential= or CLAIMLOCK_CREDENTIAL to a valid credential"
    if kind is ErrorKind.UNIMPLEMENTED and not reason:
        return ". Check the gRPC address, or upgrade the server"
    if kind is ErrorKind.RESPONSE_LOST:
        return ". Do not retry: the work is done, and an operator must resolve the claim"
    if kind is ErrorKind.SEALING_KEY_GONE:
        return ". Restore the encryption key to the server's key file before retrying"
    return ""
