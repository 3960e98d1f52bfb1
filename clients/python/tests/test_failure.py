"""Mapping gRPC statuses to errors."""

import pytest
from google.protobuf import any_pb2, duration_pb2
from google.rpc import error_details_pb2, status_pb2

from claimlock import CallFailed, ErrorKind, Invalid
from claimlock._core.lease import keep_alive
from claimlock._core.transport import failure


def of(code: str, text: str = "", reason: str = "", **details: object) -> CallFailed:
    return failure.failure(code, text, failure.Details(reason, **details), "http://host:1")  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("code", "reason", "kind", "nothing_happened"),
    [
        ("INVALID_ARGUMENT", "INVALID_FIELD", ErrorKind.INVALID, True),
        ("UNAUTHENTICATED", "CREDENTIAL_INVALID", ErrorKind.UNAUTHENTICATED, True),
        ("PERMISSION_DENIED", "TENANT_FORBIDDEN", ErrorKind.FORBIDDEN, True),
        ("RESOURCE_EXHAUSTED", "QUOTA_EXCEEDED", ErrorKind.QUOTA, True),
        ("UNAVAILABLE", "STORE_UNAVAILABLE", ErrorKind.UNAVAILABLE, False),
        ("UNAVAILABLE", "RESPONSE_LOST", ErrorKind.RESPONSE_LOST, False),
        ("UNAVAILABLE", "LEDGER_UNAVAILABLE", ErrorKind.UNAVAILABLE, False),
        ("UNAVAILABLE", "DRAINING", ErrorKind.UNAVAILABLE, False),
        ("UNAVAILABLE", "SEALING_KEY_GONE", ErrorKind.SEALING_KEY_GONE, False),
        ("DEADLINE_EXCEEDED", "DEADLINE_EXCEEDED", ErrorKind.DEADLINE_EXCEEDED, False),
        ("UNIMPLEMENTED", "", ErrorKind.UNIMPLEMENTED, True),
        ("INTERNAL", "INTERNAL", ErrorKind.DEFECT, False),
        ("UNKNOWN", "", ErrorKind.DEFECT, False),
        ("RESOURCE_EXHAUSTED", "", ErrorKind.QUOTA, False),
    ],
)
def test_status_to_error_kind(code: str, reason: str, kind: ErrorKind, nothing_happened: bool) -> None:
    failed = of(code, "text", reason)
    assert failed.kind is kind
    assert failed.nothing_happened is nothing_happened
    assert failed.code == code


@pytest.mark.parametrize(
    ("code", "text"),
    [
        ("INTERNAL", "Received RST_STREAM with error code 1"),
        ("CANCELLED", "Received RST_STREAM with error code 8"),
        ("INTERNAL", "RST_STREAM closed stream"),
        ("UNKNOWN", "Stream removed"),
        ("UNKNOWN", "Socket closed"),
        ("UNKNOWN", "No status received"),
        ("UNKNOWN", "Received http2 header with status: 408"),
        ("UNKNOWN", "Received http2 header with status: 500"),
        ("RESOURCE_EXHAUSTED", "Received RST_STREAM with error code 11"),
        ("INTERNAL", "GOAWAY received; Error code: 1; Debug Text: "),
    ],
)
def test_broken_connection_detection(code: str, text: str) -> None:
    assert of(code, text).kind is ErrorKind.UNAVAILABLE
    assert of(code, text, "INTERNAL").kind is not ErrorKind.UNAVAILABLE, "the service said so"


def test_auth_failure_keeps_leases() -> None:
    held = keep_alive.KeepAlive(None)  # type: ignore[arg-type]
    for held._state in keep_alive._State:
        assert held._may_end_leases(keep_alive._EndReason.FAILED, of("UNAVAILABLE"))
        refused = of("UNAUTHENTICATED", "", "CREDENTIAL_INVALID")
        assert not held._may_end_leases(keep_alive._EndReason.FAILED, refused)
        assert held._reopen_delay(keep_alive._EndReason.FAILED, refused) < 1


def test_unreachable_names_endpoint() -> None:
    assert str(of("UNAVAILABLE", "refused")).startswith("http://host:1: refused")
    assert "http" not in str(of("UNAVAILABLE", "the store is away", "STORE_UNAVAILABLE"))


def test_error_details_parsing() -> None:
    def packed(*details: object) -> tuple[tuple[str, bytes], ...]:
        status = status_pb2.Status()
        for detail in details:
            holder = any_pb2.Any()
            holder.Pack(detail)  # type: ignore[arg-type]
            status.details.append(holder)
        return (("other", b""), ("grpc-status-details-bin", status.SerializeToString()))

    info = error_details_pb2.ErrorInfo(reason="INVALID_FIELD", domain="claimlock")
    retry = error_details_pb2.RetryInfo(retry_delay=duration_pb2.Duration(seconds=1, nanos=500_000_000))
    bad = error_details_pb2.BadRequest()
    bad.field_violations.add(field="key", description="is empty")
    details = failure.details_of(packed(info, retry, bad))
    assert (details.reason, details.retry_after) == ("INVALID_FIELD", 1.5)
    failed = failure.failure("INVALID_ARGUMENT", "no", details, "http://host:1")
    assert isinstance(failed, Invalid)
    assert [(each.field, each.description) for each in failed.violations] == [("key", "is empty")]
    assert failed.retry_after == 1.5
    foreign = error_details_pb2.ErrorInfo(reason="INVALID_FIELD", domain="elsewhere")
    assert failure.details_of(packed(foreign)).reason == ""
    assert failure.details_of((("grpc-status-details-bin", b"\xff\xff"),)).reason == ""
