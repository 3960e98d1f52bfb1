"""W3C trace context propagation, spans, and the Rust client's log records."""

import asyncio
import concurrent.futures
import contextlib
import logging
import threading
import time
from collections.abc import Callable
from typing import Any

import grpc
import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from claimlock import Claimlock, Invalid, LeaseLost, LockHeld, Request
from claimlock._core import runtime
from claimlock.testing import start_claimlock
from claimlock.v1 import coordination_pb2 as pb

from .conftest import eventually
from .operator_ import force_release
from .test_processes import run
from .test_unusual_servers import recording

GIVEN = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
tracer = TracerProvider().get_tracer("test")


@pytest.mark.parametrize("given", [GIVEN, None])
def test_traceparent_without_span(given: str | None) -> None:
    with recording() as (endpoint, sent), Claimlock(endpoint, traceparent=given, credential="secret") as client:
        client.claim(pb.ClaimRequest(key="k"))
    assert (sent[0].get("traceparent"), sent[0]["authorization"]) == (given, "Bearer secret")


@pytest.fixture
def provider(monkeypatch: pytest.MonkeyPatch) -> TracerProvider:
    """Acts as the application's global provider."""
    provider = TracerProvider()
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    return provider


@pytest.fixture
def recorded(provider: TracerProvider) -> Callable[[str], list[Any]]:
    """Returns the client's spans whose names start with a prefix. Closing a client flushes them."""
    provider.add_span_processor(SimpleSpanProcessor(exporter := InMemorySpanExporter()))
    return lambda prefix: [span for span in exporter.get_finished_spans() if span.name.startswith(prefix)]


def test_caller_span_propagates() -> None:
    """The span is that of the calling thread or task, although another thread sends the call."""
    with recording() as (endpoint, sent), Claimlock(endpoint, traceparent=GIVEN) as client:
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
    heard = [metadata["traceparent"] for metadata in sent]
    assert heard[0].startswith(f"00-{outer.get_span_context().trace_id:032x}-{spans[0]:016x}-")
    assert {one.split("-")[2] for one in heard[:3]} == {f"{span:016x}" for span in spans}
    assert heard[3] == GIVEN


@pytest.mark.parametrize("pipeline", [False, True])
def test_call_spans(name: str, recorded, pipeline: bool) -> None:
    exported = bytearray()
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
    with start_claimlock(environ=environ) as service:
        with Claimlock(service.endpoint, pipeline=pipeline) as client, tracer.start_as_current_span("caller") as caller:
            client.idempotent(Request(name, on_lease_over="take_over"), lambda _: 1)
            with pytest.raises(Invalid):
                client.claim(pb.ClaimRequest(key="k", claim_token="short"))
        for span, (method, code) in zip(recorded(""), [("Claim", 0), ("Complete", 0), ("Claim", 3)], strict=True):
            rpc = {"rpc.system": "grpc", "rpc.service": "claimlock.v1.CoordinationService", "rpc.method": method}
            assert span.attributes == rpc | {"rpc.grpc.status_code": code}
            assert (span.name, span.kind) == (f"/{rpc['rpc.service']}/{method}", trace.SpanKind.CLIENT)
            assert (span.parent, span.status.is_ok) == (caller.get_span_context(), not code)
            assert caller.start_time < span.start_time < span.end_time < caller.end_time
        # The encoding of the server's Span.parent_span_id: field 4, with 8 bytes.
        eventually(lambda: all(b"\x22\x08" + it.context.span_id.to_bytes(8) in exported for it in recorded("")))
    collector.stop(0)


def test_pipelined_error_has_violations(claimlock_service) -> None:
    violations = []
    for pipeline in (False, True):
        with Claimlock(claimlock_service.endpoint, pipeline=pipeline) as client, pytest.raises(Invalid) as raised:
            client.claim(pb.ClaimRequest(key="k", claim_token="short"))
        violations.append(raised.value.violations)
    assert violations[0] == violations[1] != ()


@pytest.mark.parametrize("pipeline", [False, True])
def test_rotations_are_no_errors_and_renewals_have_no_span(name, recorded, pipeline) -> None:
    with (
        start_claimlock(flags=["--max-stream-duration", "1s"]) as service,
        Claimlock(service.endpoint, pipeline=pipeline, traceparent=GIVEN) as client,
        tracer.start_as_current_span("request"),
        client.lock(name, end_on_close=True, lock_delay=5),
        pytest.raises(LockHeld),
    ):
        client.lock(name, wait=3)
    assert len(recorded("")) > 4
    assert {(it.attributes["rpc.method"], it.status.is_ok) for it in recorded("")} == {
        ("AcquireLock", True),
        ("ReleaseLock", True),
    }


@pytest.mark.parametrize(("first", "forks"), [("pass", False), ("client.lock(name).release()", False), ("pass", True)])
def test_last_spans_are_exported_at_exit(claimlock_service, name, first, forks) -> None:
    """The client's thread lags behind, and belongs to no request although threads are instrumented."""
    program = f"""
        from opentelemetry import trace
        from opentelemetry.instrumentation.threading import ThreadingInstrumentor
        from opentelemetry.sdk.trace import TracerProvider, export
        class Slow(export.BatchSpanProcessor):
            def on_start(self, span, parent_context):
                assert trace.get_current_span() is trace.INVALID_SPAN
                time.sleep(0.1)
        ThreadingInstrumentor().instrument()
        client = Claimlock(endpoint)
        {first}
        trace.set_tracer_provider(provider := TracerProvider())
        provider.add_span_processor(Slow(export.ConsoleSpanExporter(formatter=lambda span: span.name + " ")))
        with trace.get_tracer("test").start_as_current_span("script"):
            client.lock(name).release()
            if {forks}:
                ended(child) if (child := os.fork()) else client.lock(name).release()
        """
    names = [span.split("/")[-1] for span in run(claimlock_service, name, program).split()]
    assert sorted(names) == sorted(["script", "AcquireLock", "ReleaseLock"] * (1 + forks))


def test_blocked_handler_delays_nothing(claimlock_service, claimlock_client, name, provider, caplog) -> None:
    """Records beyond the queue's capacity are dropped, and counted."""
    resume, client = threading.Event(), claimlock_client.as_async()

    async def make_spans() -> None:
        for _ in range(90):
            await asyncio.gather(*(client.leader(name) for _ in range(100)))

    with claimlock_client.lock(name, lease=3) as lock, tracer.start_as_current_span("caller"):
        caplog.handler.addFilter(block := lambda _: resume.wait(60))
        # Each dropped handle is reported by the thread that also logs its error.
        for number in range(2):
            lost = claimlock_client.lock(f"{name}-{number}").lost
            assert lost.wait(10)
        asyncio.run(make_spans())
        assert not lock.lost.wait(3)
        resume.set()
        caplog.handler.removeFilter(block)
        eventually(lambda: claimlock_client.leader(name) and "or an exporter is too slow" in caplog.text)
    assert {(it.name, it.levelno) for it in caplog.records} == {
        ("claimlock", logging.ERROR),
        ("claimlock", logging.WARNING),
    }


@pytest.mark.parametrize("is_own", [True, False])
def test_completion_is_a_loss_only_if_by_another(claimlock_client, claimlock_proxy, name, recorded, is_own) -> None:
    with Claimlock(claimlock_proxy.endpoint) as client:
        with tracer.start_as_current_span("holder"):
            claim = client.begin(Request(name, lease=3, on_lease_over="take_over")).claim
        if is_own:
            # A renewal sees the completion while its response is delayed.
            claimlock_proxy.hold_replies()
            threading.Timer(1.5, claimlock_proxy.pass_on).start()
            claim.complete()
        else:
            claimlock_client.complete(pb.CompleteRequest(key=name, claim_token=claim.token))
            eventually(lambda: recorded("lease lost"))
    assert [it.attributes["claimlock.loss_reason"] for it in recorded("lease")] == ([] if is_own else ["completed"])


@pytest.mark.parametrize(
    ("end", "options", "reasons"),
    [
        ("release", {}, []),
        ("close", {}, []),
        ("force, wait", {}, ["forced"]),
        ("stall the worker, force, wait", {}, ["forced"]),
        ("force, release", {}, ["forced"]),
        ("disconnect, wait, release", {"lease": 1}, ["unconfirmed"]),
        ("stall the worker, disconnect, wait, release", {"lease": 1}, ["unconfirmed"]),
        ("wait", {"lease": 1, "renew": False}, []),
        ("enter, wait, release", {"lease": 1, "renew": False}, ["unconfirmed"]),
    ],
)
def test_loss_span(claimlock_service, claimlock_proxy, name, recorded, end, options, reasons) -> None:
    client = Claimlock(claimlock_proxy.endpoint)
    with tracer.start_as_current_span("holder") as holder:
        lock = client.lock(name, **options)
    actions = {
        "stall the worker": lambda: runtime.current().worker.call_soon(lambda: lock.lost.wait(20) and time.sleep(0.2)),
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
    spans = recorded("lease lost")
    common = {"error.type": "lease_lost", "claimlock.outcome": "lost", "claimlock.fencing_token": lock.fencing_token}
    assert [span.attributes for span in spans] == [common | {"claimlock.loss_reason": each} for each in reasons]
    for span in spans:
        assert (span.name, span.parent, span.status.is_ok) == ("lease lost", holder.get_span_context(), False)
