"""W3C trace context propagation."""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections.abc import Iterator

import grpc
import pytest

from claimlock import Claimlock, Request
from claimlock.testing import start_claimlock
from claimlock.v1 import coordination_pb2 as pb
from claimlock.v1 import coordination_pb2_grpc

from .conftest import eventually

GIVEN = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


class Listening(coordination_pb2_grpc.CoordinationServiceServicer):
    def __init__(self) -> None:
        self.heard: list[dict[str, str]] = []

    def Claim(self, request: pb.ClaimRequest, context: grpc.ServicerContext) -> pb.ClaimResponse:
        self.heard.append({str(key): str(value) for key, value in context.invocation_metadata()})
        return pb.ClaimResponse(mismatch=pb.Mismatch())


@pytest.fixture
def listening() -> Iterator[tuple[Listening, str]]:
    server = grpc.server(concurrent.futures.ThreadPoolExecutor(2))
    service = Listening()
    coordination_pb2_grpc.add_CoordinationServiceServicer_to_server(service, server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    yield service, f"http://127.0.0.1:{port}"
    server.stop(0)


def test_explicit_traceparent(listening: tuple[Listening, str]) -> None:
    service, endpoint = listening
    with Claimlock(endpoint, traceparent=GIVEN, credential="secret") as client:
        client.claim(pb.ClaimRequest(key="k"))
    assert service.heard[0]["traceparent"] == GIVEN
    assert service.heard[0]["authorization"] == "Bearer secret"


def test_no_span_no_traceparent(listening: tuple[Listening, str]) -> None:
    service, endpoint = listening
    with Claimlock(endpoint) as client:
        client.claim(pb.ClaimRequest(key="k"))
    assert "traceparent" not in service.heard[0]


def test_caller_span_propagates(listening: tuple[Listening, str]) -> None:
    """The span is that of the calling thread or task, although another thread sends the call."""
    sdk = pytest.importorskip("opentelemetry.sdk.trace")
    service, endpoint = listening
    tracer = sdk.TracerProvider().get_tracer("test")
    with Claimlock(endpoint, traceparent=GIVEN) as client:
        with tracer.start_as_current_span("outer") as outer:
            client.claim(pb.ClaimRequest(key="k"))

        async def main() -> list[int]:
            async def one() -> int:
                with tracer.start_as_current_span("task") as span:
                    await client.as_async().claim(pb.ClaimRequest(key="k"))
                    return int(span.get_span_context().span_id)

            return await asyncio.gather(one(), one())

        spans = [outer.get_span_context().span_id, *asyncio.run(main())]
        client.claim(pb.ClaimRequest(key="k"))
    heard = [metadata["traceparent"] for metadata in service.heard]
    assert heard[0].startswith(f"00-{outer.get_span_context().trace_id:032x}-{spans[0]:016x}-")
    assert {one.split("-")[2] for one in heard[:3]} == {f"{span:016x}" for span in spans}
    assert heard[3] == GIVEN


def test_server_span_is_a_child(name: str) -> None:
    tracer = pytest.importorskip("opentelemetry.sdk.trace").TracerProvider().get_tracer("test")
    exported, parents = bytearray(), []
    export = grpc.unary_unary_rpc_method_handler(lambda spans, _: exported.extend(spans) or b"")
    handler = grpc.method_handlers_generic_handler(
        "opentelemetry.proto.collector.trace.v1.TraceService", {"Export": export}
    )
    collector = grpc.server(concurrent.futures.ThreadPoolExecutor(1), [handler])
    environ = {
        "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{collector.add_insecure_port('127.0.0.1:0')}",
        "OTEL_EXPORTER_OTLP_PROTOCOL": "grpc",
        "OTEL_BSP_SCHEDULE_DELAY": "50",
    }
    collector.start()
    with start_claimlock(environ=environ) as service, Claimlock(service.endpoint) as client:
        for _ in range(2):
            with tracer.start_as_current_span("caller") as span:
                client.idempotent(Request(name), lambda _: 1)
            # The encoding of Span.parent_span_id: field 4, with 8 bytes.
            parents.append(b"\x22\x08" + span.get_span_context().span_id.to_bytes(8, "big"))
        eventually(lambda: all(parent in exported for parent in parents))
    collector.stop(0)
