"""W3C trace context propagation, and the spans of lost leases."""

import asyncio
import concurrent.futures
import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from claimlock import Claimlock, Invalid, LeaseLost, LockHeld, Request
from claimlock._core import runtime
from claimlock._core.transport.channel import Channel
from claimlock.testing import start_claimlock
from claimlock.v1 import coordination_pb2 as pb
from claimlock.v1 import coordination_pb2_grpc

from .conftest import eventually
from .operator_ import force_release

GIVEN = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
tracer = TracerProvider().get_tracer("test")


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
    service, endpoint = listening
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


@pytest.mark.parametrize("pipeline", [False, True])
def test_server_span_is_a_child(name: str, pipeline: bool) -> None:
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
    with start_claimlock(environ=environ) as service, Claimlock(service.endpoint, pipeline=pipeline) as client:
        for _ in range(2):
            with tracer.start_as_current_span("caller") as span:
                client.idempotent(Request(name, on_lease_over="take_over"), lambda _: 1)
            # The encoding of Span.parent_span_id: field 4, with 8 bytes.
            parents.append(b"\x22\x08" + span.get_span_context().span_id.to_bytes(8, "big"))
        eventually(lambda: all(parent in exported for parent in parents))
    collector.stop(0)


def test_pipelined_error_has_violations(claimlock_service) -> None:
    violations = []
    for pipeline in (False, True):
        with Claimlock(claimlock_service.endpoint, pipeline=pipeline) as client, pytest.raises(Invalid) as raised:
            client.claim(pb.ClaimRequest(key="k", claim_token="short"))
        violations.append(raised.value.violations)
    assert violations[0] == violations[1] != ()


@pytest.mark.parametrize("pipeline", [False, True])
def test_rotations_fail_no_rpc_and_streams_have_no_span(name, pipeline, monkeypatch) -> None:
    """Watches what gRPC instrumentation sees: the span in which a stream opens, and every failed status."""
    streams, failures, open_stream, failure = [], [], Channel.open_stream, Channel._failure

    def opening(channel: Channel, method: str, metadata: Any, *callbacks: Any) -> Any:
        streams.append((trace.get_current_span(), dict(metadata)["traceparent"]))
        return open_stream(channel, method, metadata, *callbacks)

    monkeypatch.setattr(Channel, "open_stream", opening)
    monkeypatch.setattr(Channel, "_failure", lambda channel, rpc: failures.append(rpc) or failure(channel, rpc))
    with (
        start_claimlock(flags=["--max-stream-duration", "1s"]) as service,
        Claimlock(service.endpoint, pipeline=pipeline, traceparent=GIVEN) as client,
        tracer.start_as_current_span("request"),
        client.lock(name, end_on_close=True, lock_delay=5),
    ):
        with pytest.raises(LockHeld):
            client.lock(name, wait=3)
        assert not failures
    assert len(streams) > 2
    assert set(streams) == {(trace.INVALID_SPAN, GIVEN)}


@pytest.fixture
def recorded(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[], Any]]:
    """Returns the client's spans so far."""
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer", provider.get_tracer)
    # A single worker runs in order, so a later job sees every span.
    with concurrent.futures.ThreadPoolExecutor(1) as executor:
        monkeypatch.setattr(runtime.current().loop, "run_in_executor", lambda _, *job: executor.submit(*job))
        yield lambda: executor.submit(exporter.get_finished_spans).result()


@pytest.mark.parametrize("is_own", [True, False])
def test_completion_is_a_loss_only_if_by_another(claimlock_client, name, recorded, monkeypatch, is_own) -> None:
    connection = claimlock_client._core.connection()
    call = connection.call

    async def late(*args: Any, **options: Any) -> Any:
        response = await call(*args, **options)
        await claim._claim.loss.wait_async()
        return response

    with tracer.start_as_current_span("holder"):
        claim = claimlock_client.begin(Request(name, on_lease_over="take_over")).claim
    if is_own:
        monkeypatch.setattr(connection, "call", late)
        claim.complete()
    else:
        claimlock_client.complete(pb.CompleteRequest(key=name, claim_token=claim.token))
    assert claim.lost.wait(20)
    assert [span.attributes["claimlock.loss_reason"] for span in recorded()] == ([] if is_own else ["completed"])


@pytest.mark.parametrize(
    ("end", "options", "reasons"),
    [
        ("release", {}, []),
        ("close", {}, []),
        ("force, wait", {}, ["forced"]),
        ("force, release", {}, ["forced"]),
        ("disconnect, wait, release", {"lease": 1}, ["unconfirmed"]),
        ("wait", {"lease": 1, "renew": False}, []),
        ("enter, wait, release", {"lease": 1, "renew": False}, ["unconfirmed"]),
    ],
)
def test_loss_span(claimlock_service, claimlock_proxy, name, recorded, end, options, reasons) -> None:
    client = Claimlock(claimlock_proxy.endpoint)
    with tracer.start_as_current_span("holder") as holder:
        lock = client.lock(name, **options)
    actions = {
        "enter": lock.__enter__,
        "force": lambda: force_release(claimlock_service, name),
        "disconnect": claimlock_proxy.cut,
        "wait": lambda: lock.lost.wait(20) and claimlock_proxy.pass_on(),
        "release": lock.release,
        "close": client.close,
    }
    with client, tracer.start_as_current_span("another request"), contextlib.suppress(LeaseLost):
        for action in end.split(", "):
            actions[action]()
    spans = recorded()
    common = {"error.type": "lease_lost", "claimlock.outcome": "lost", "claimlock.fencing_token": lock.fencing_token}
    assert [span.attributes for span in spans] == [common | {"claimlock.loss_reason": each} for each in reasons]
    for span in spans:
        assert (span.name, span.parent, span.status.is_ok) == ("lease lost", holder.get_span_context(), False)
