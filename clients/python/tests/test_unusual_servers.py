"""Responses that only a proxy, an overloaded server or another version sends, from a stub."""

import asyncio
import concurrent.futures
import contextlib
import queue
import time
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import pytest
from google.protobuf import any_pb2
from google.rpc import code_pb2, error_details_pb2, status_pb2

from claimlock import CallFailed, Claimlock, ErrorKind, Request, Unavailable
from claimlock.http.client_adapter import AsyncAdapter, BlockingAdapter
from claimlock.v1 import coordination_pb2 as pb
from claimlock.v1 import coordination_pb2_grpc

from .conftest import eventually

MISMATCH = pb.ClaimResponse(mismatch=pb.Mismatch())
CLAIM = pb.ClaimRequest(key="k")
type Handler = Callable[[Any, grpc.ServicerContext], Any]


@contextlib.contextmanager
def serving(**handlers: Handler) -> Iterator[str]:
    """Runs a stub server and yields its endpoint."""
    servicer = coordination_pb2_grpc.CoordinationServiceServicer()
    vars(servicer).update(handlers)
    server = grpc.server(concurrent.futures.ThreadPoolExecutor(16))
    coordination_pb2_grpc.add_CoordinationServiceServicer_to_server(servicer, server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        yield f"http://127.0.0.1:{port}"
    finally:
        server.stop(0)


@contextlib.contextmanager
def recording() -> Iterator[tuple[str, list[dict[str, str]]]]:
    """Runs a stub server, and yields its endpoint and the metadata of each Claim."""
    sent: list[dict[str, str]] = []
    with serving(Claim=lambda _, context: sent.append(dict(context.invocation_metadata())) or MISMATCH) as endpoint:
        yield endpoint, sent


def failing(code: str, reason: str = "", domain: str = "claimlock") -> Handler:
    """With a reason, it also asks for a delay of a minute, so that the call is not retried."""

    def handle(_: object, context: grpc.ServicerContext) -> None:
        if reason:
            details = [any_pb2.Any(), any_pb2.Any()]
            details[0].Pack(error_details_pb2.ErrorInfo(reason=reason, domain=domain))
            details[1].Pack(error_details_pb2.RetryInfo(retry_delay={"seconds": 60}))
            status = status_pb2.Status(code=code_pb2.Code.Value(code), details=details)
            context.set_trailing_metadata([("grpc-status-details-bin", status.SerializeToString())])
        context.abort(grpc.StatusCode[code], "refused")

    return handle


@pytest.mark.parametrize(
    ("code", "reason", "domain", "kind", "nothing_happened"),
    [
        ("INVALID_ARGUMENT", "INVALID_FIELD", "claimlock", ErrorKind.INVALID, True),
        ("UNAUTHENTICATED", "CREDENTIAL_INVALID", "claimlock", ErrorKind.UNAUTHENTICATED, True),
        ("PERMISSION_DENIED", "TENANT_FORBIDDEN", "claimlock", ErrorKind.FORBIDDEN, True),
        ("RESOURCE_EXHAUSTED", "QUOTA_EXCEEDED", "claimlock", ErrorKind.QUOTA, True),
        ("RESOURCE_EXHAUSTED", "QUOTA_EXCEEDED", "proxy.example", ErrorKind.QUOTA, False),
        ("UNAVAILABLE", "STORE_UNAVAILABLE", "claimlock", ErrorKind.UNAVAILABLE, False),
        ("UNAVAILABLE", "RESPONSE_LOST", "claimlock", ErrorKind.RESPONSE_LOST, False),
        ("UNAVAILABLE", "SEALING_KEY_GONE", "claimlock", ErrorKind.SEALING_KEY_GONE, False),
        ("DEADLINE_EXCEEDED", "DEADLINE_EXCEEDED", "claimlock", ErrorKind.DEADLINE_EXCEEDED, False),
        ("UNIMPLEMENTED", "", "", ErrorKind.UNIMPLEMENTED, True),
        ("INTERNAL", "INTERNAL", "claimlock", ErrorKind.DEFECT, False),
        ("UNKNOWN", "", "", ErrorKind.DEFECT, False),
    ],
)
def test_status_to_error(code: str, reason: str, domain: str, kind: ErrorKind, nothing_happened: bool) -> None:
    with serving(Claim=failing(code, reason, domain)) as endpoint, Claimlock(endpoint, call_timeout=4) as client:
        with pytest.raises(CallFailed) as raised:
            client.claim(CLAIM)
    failed = raised.value
    assert (failed.kind, failed.code, failed.nothing_happened) == (kind, code, nothing_happened)
    assert (failed.reason, failed.retry_after) == (reason if domain == "claimlock" else "", 60 if reason else None)


def test_proxy_without_a_server_is_left() -> None:
    """Whichever endpoint the client starts at reports an outage."""
    hosts: list[str] = []

    def claim_at(host: str) -> Handler:
        def claim(request: object, context: grpc.ServicerContext) -> object:
            hosts.append(host)
            return failing("UNAVAILABLE")(request, context) if host == hosts[0] else MISMATCH

        return claim

    with serving(Claim=claim_at("a")) as a, serving(Claim=claim_at("b")) as b, Claimlock(f"{a},{b}") as client:
        assert client.claim(CLAIM) == MISMATCH


def test_outage_reconnects_are_limited() -> None:
    peers: set[str] = set()

    def claim(request: object, context: grpc.ServicerContext) -> None:
        # A call that has already been cancelled has no peer.
        if peer := context.peer():
            peers.add(peer)
        failing("UNAVAILABLE")(request, context)

    with serving(Claim=claim) as endpoint, Claimlock(endpoint, call_timeout=0.1) as client:
        began = time.monotonic()
        while len(peers) < 4:
            assert time.monotonic() - began < 30
            with pytest.raises(CallFailed):
                client.claim(CLAIM)
        assert time.monotonic() - began >= 1.5


@pytest.mark.parametrize("adapter", [AsyncAdapter, BlockingAdapter])
def test_middleware_sheds_at_once(adapter: type) -> None:
    """One rejection lowers the limit to eight calls. Other callers would wait for a slot."""
    stuck: list[grpc.ServicerContext] = []

    def claim(request: pb.ClaimRequest, context: grpc.ServicerContext) -> None:
        if request.key == "stuck":
            stuck.append(context)
            eventually(lambda: not context.is_active(), within=60)
        failing("UNAVAILABLE", "OVERLOADED")(request, context)

    async def main() -> None:
        with pytest.raises(Unavailable, match="refused"):
            client.claim(CLAIM)
        calls = [asyncio.ensure_future(client.as_async().claim(pb.ClaimRequest(key="stuck"))) for _ in range(8)]
        await asyncio.to_thread(eventually, lambda: len(stuck) >= len(calls))
        with pytest.raises(Unavailable, match="concurrency limit"):
            await adapter(client).begin(Request("k", on_lease_over="take_over"))
        assert not any(call.done() for call in calls)

    with serving(Claim=claim) as endpoint, Claimlock(endpoint, call_timeout=20) as client:
        asyncio.run(main())


def responding(**result: Any) -> Handler:
    return lambda requests, _: (pb.PipelineResponse(request_id=each.request_id, **result) for each in requests)


@pytest.mark.parametrize(
    ("pipeline", "streams"),
    [
        (failing("UNIMPLEMENTED"), 1),
        (failing("UNAUTHENTICATED"), 2),
        (failing("RESOURCE_EXHAUSTED"), 2),
        (responding(error={"code": code_pb2.UNAUTHENTICATED, "reason": "CREDENTIAL_INVALID"}), 2),
    ],
)
def test_pipeline_falls_back_to_unary(pipeline: Handler, streams: int) -> None:
    opened: list[None] = []

    def claim(request: pb.ClaimRequest, _: object) -> pb.ClaimResponse:
        assert 0 < request.wait.ToNanoseconds() < 60e9, "the time on the stream counts"
        return MISMATCH

    with serving(Claim=claim, Pipeline=lambda *call: opened.append(None) or pipeline(*call)) as endpoint:
        with Claimlock(endpoint, pipeline=True) as client:
            assert [client.claim(pb.ClaimRequest(key="k", wait={"seconds": 60})) for _ in range(2)] == [MISMATCH] * 2
    assert len(opened) == streams


def test_unknown_pipeline_outcome() -> None:
    """The reason keeps a route from failing open."""
    with serving(Pipeline=responding()) as endpoint, Claimlock(endpoint, pipeline=True) as client:
        with pytest.raises(CallFailed) as raised:
            client.claim(CLAIM)
    assert raised.value.reason == "UNKNOWN_OUTCOME"


def test_draining_pipeline_is_not_cancelled() -> None:
    """A cancellation could make the server roll back a grant that it has delivered."""
    results = iter([{"error": {"code": code_pb2.UNAVAILABLE, "reason": "DRAINING"}}, {"claim": MISMATCH}])
    ends: queue.SimpleQueue[bool] = queue.SimpleQueue()

    def pipeline(requests: Iterator[pb.PipelineRequest], context: grpc.ServicerContext) -> Iterator[object]:
        yield from responding(**next(results))(requests, context)
        ends.put(context.is_active())

    with serving(Pipeline=pipeline) as endpoint, Claimlock(endpoint, pipeline=True) as client:
        assert client.claim(CLAIM) == MISMATCH
        assert ends.get(timeout=20)
