"""Pipelined calls. The conformance suite runs in both modes, and checks that they behave like unary calls."""

import asyncio
import concurrent.futures
import contextlib
import queue
import re
import threading
import urllib.request
from collections.abc import Iterator
from typing import Any

import grpc
import pytest
from google.protobuf import duration_pb2
from google.rpc import code_pb2

from claimlock import AsyncClaimlock, CallFailed, Claimlock
from claimlock._core.transport import pipeline
from claimlock.testing import Service, start_claimlock
from claimlock.v1 import coordination_pb2 as pb
from claimlock.v1 import coordination_pb2_grpc

from .conftest import eventually

_HANDLED = re.compile(r'^grpc_server_handled_total\{.*grpc_method="(\w+)".*\} (\d+)', re.M)


def handled(service: Service) -> dict[str, int]:
    """How many calls of each method have ended."""
    with urllib.request.urlopen(f"http://{service.http_addr}/metrics", timeout=10) as answer:
        counted: dict[str, int] = {}
        for method, count in _HANDLED.findall(answer.read().decode()):
            counted[method] = counted.get(method, 0) + int(count)
        return {method: count for method, count in counted.items() if count}


def test_waiters_use_separate_stream(name: str) -> None:
    async def main(endpoint: str) -> None:
        async with AsyncClaimlock(endpoint, pipeline=True, call_timeout=60) as client:
            held = await client.lock(name)
            waiting = asyncio.ensure_future(client.lock(name, wait=60))
            tokens = [f"token-of-this-call-{number}" for number in range(500)]
            claims = (client.claim(pb.ClaimRequest(key=f"{name}-{token}", claim_token=token)) for token in tokens)
            answers = await asyncio.gather(*claims)
            assert [answer.claimed.claim_token for answer in answers] == tokens
            assert not waiting.done()
            await held.release()
            await (await waiting).release()

    with start_claimlock() as service:
        asyncio.run(main(service.endpoint))
        eventually(lambda: handled(service).get("Pipeline", 0) >= 2)
        assert handled(service)["Pipeline"] == 2
        # On a slow run the lock is renewed, which does not use the pipeline.
        assert not {"Claim", "AcquireLock", "ReleaseLock"} & handled(service).keys()


@contextlib.contextmanager
def serving(servicer: coordination_pb2_grpc.CoordinationServiceServicer) -> Iterator[str]:
    """Runs a stub server and yields its endpoint."""
    server = grpc.server(concurrent.futures.ThreadPoolExecutor(8))
    coordination_pb2_grpc.add_CoordinationServiceServicer_to_server(servicer, server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        yield f"http://127.0.0.1:{port}"
    finally:
        server.stop(0)


def test_release_bypasses_full_streams(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pipeline, "_MAX_WAITERS", 2)
    waiting: queue.SimpleQueue[object] = queue.SimpleQueue()
    is_released = threading.Event()

    class Full(coordination_pb2_grpc.CoordinationServiceServicer):
        def Pipeline(self, requests: Iterator[pb.PipelineRequest], _: object) -> Iterator[pb.PipelineResponse]:
            for request in requests:
                if request.HasField("acquire_lock"):
                    # Stop reading until the lock is released.
                    waiting.put(threading.current_thread())
                    is_released.wait(60)
                    yield pb.PipelineResponse(
                        request_id=request.request_id, acquire_lock=pb.AcquireLockResponse(held=pb.LockHeld())
                    )
                else:
                    is_released.set()
                    yield pb.PipelineResponse(request_id=request.request_id, release_lock=pb.ReleaseLockResponse())

    async def main(endpoint: str) -> None:
        async with AsyncClaimlock(endpoint, pipeline=True) as client:
            wait = duration_pb2.Duration(seconds=600)
            acquire = pb.AcquireLockRequest(resource=name, wait=wait)
            asked = [asyncio.ensure_future(client.acquire_lock(acquire)) for _ in range(5)]
            # Two on each stream, of which one was read.
            streams = {await asyncio.to_thread(waiting.get, timeout=30) for _ in range(3)}
            assert len(streams) == 3
            await client.release_lock(pb.ReleaseLockRequest(resource=name, lock_token="token-of-the-holder"))
            assert all(answer.HasField("held") for answer in await asyncio.gather(*asked))

    with serving(Full()) as endpoint:
        asyncio.run(main(endpoint))


def test_cancelled_call_is_not_sent(name: str) -> None:
    calls = 300
    goes_on = threading.Event()
    taken: list[str | None] = []

    class Busy(coordination_pb2_grpc.CoordinationServiceServicer):
        def Pipeline(self, requests: Iterator[pb.PipelineRequest], _: object) -> Iterator[pb.PipelineResponse]:
            goes_on.wait(60)
            for request in requests:
                taken.append(request.WhichOneof("call"))
                if request.HasField("release_lock"):
                    yield pb.PipelineResponse(request_id=request.request_id, release_lock=pb.ReleaseLockResponse())

    async def main(endpoint: str) -> None:
        async with AsyncClaimlock(endpoint, pipeline=True, call_timeout=2) as client:
            claim = pb.ClaimRequest(key=name, body=bytes(100_000))
            answers = await asyncio.gather(*(client.claim(claim) for _ in range(calls)), return_exceptions=True)
            assert all(isinstance(answer, CallFailed) for answer in answers)
            goes_on.set()
            release = pb.ReleaseLockRequest(resource=name, lock_token="token-of-the-holder")
            await client.release_lock(release, timeout=30)

    with serving(Busy()) as endpoint:
        asyncio.run(main(endpoint))
    claims = taken.count("claim")
    assert claims < calls / 2


def test_unary_fallback_if_unimplemented(name: str) -> None:
    asked = []

    class Older(coordination_pb2_grpc.CoordinationServiceServicer):
        def Pipeline(self, _: object, context: grpc.ServicerContext) -> None:
            asked.append("Pipeline")
            context.abort(grpc.StatusCode.UNIMPLEMENTED, "it is not known")

        def Claim(self, request: pb.ClaimRequest, context: object) -> pb.ClaimResponse:
            asked.append("Claim")
            return pb.ClaimResponse(mismatch=pb.Mismatch(operation=request.key))

    server = grpc.server(concurrent.futures.ThreadPoolExecutor(4))
    coordination_pb2_grpc.add_CoordinationServiceServicer_to_server(Older(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        with Claimlock(f"http://127.0.0.1:{port}", pipeline=True) as client:
            for _ in range(3):
                assert client.claim(pb.ClaimRequest(key=name)).mismatch.operation == name
    finally:
        server.stop(0)
    assert asked == ["Pipeline", "Claim", "Claim", "Claim"]


@pytest.mark.parametrize("refused", ["the call", "the stream", "a quota"])
def test_unary_fallback_if_rejected(refused: str, name: str) -> None:
    class Refusing(coordination_pb2_grpc.CoordinationServiceServicer):
        def Pipeline(
            self, requests: Iterator[pb.PipelineRequest], context: grpc.ServicerContext
        ) -> Iterator[pb.PipelineResponse]:
            if refused != "the call":
                is_quota = refused == "a quota"
                context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED if is_quota else grpc.StatusCode.UNAUTHENTICATED, "no")
            error = pb.CallError(code=code_pb2.UNAUTHENTICATED, reason="CREDENTIAL_INVALID")
            yield pb.PipelineResponse(request_id=next(requests).request_id, error=error)

        def Claim(self, request: pb.ClaimRequest, context: object) -> pb.ClaimResponse:
            assert 0 < request.wait.ToNanoseconds() < 60_000_000_000, "it waited on the stream"
            return pb.ClaimResponse(mismatch=pb.Mismatch(operation=request.key))

    server = grpc.server(concurrent.futures.ThreadPoolExecutor(4))
    coordination_pb2_grpc.add_CoordinationServiceServicer_to_server(Refusing(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        with Claimlock(f"http://127.0.0.1:{port}", pipeline=True) as client:
            request = pb.ClaimRequest(key=name, wait=duration_pb2.Duration(seconds=60))
            assert client.claim(request).mismatch.operation == name
    finally:
        server.stop(0)


def test_draining_stream_not_cancelled(name: str) -> None:
    draining = pb.CallError(code=code_pb2.UNAVAILABLE, reason="DRAINING")
    answers = iter([{"error": draining}, {"claim": pb.ClaimResponse(mismatch=pb.Mismatch())}])
    ends: queue.SimpleQueue[str] = queue.SimpleQueue()

    class Draining(coordination_pb2_grpc.CoordinationServiceServicer):
        def Pipeline(self, requests: Iterator[pb.PipelineRequest], _: object) -> Iterator[pb.PipelineResponse]:
            answer: dict[str, Any] = next(answers)
            yield pb.PipelineResponse(request_id=next(requests).request_id, **answer)
            try:
                ends.put("more was asked" if list(requests) else "closed")
            except grpc.RpcError:
                ends.put("broken off")

    server = grpc.server(concurrent.futures.ThreadPoolExecutor(4))
    coordination_pb2_grpc.add_CoordinationServiceServicer_to_server(Draining(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        with Claimlock(f"http://127.0.0.1:{port}", pipeline=True) as client:
            assert client.claim(pb.ClaimRequest(key=name)).HasField("mismatch")
            assert ends.get(timeout=20) == "closed"
    finally:
        server.stop(0)


def test_idle_stream_closes(claimlock_service: Service, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pipeline, "_IDLE_TIMEOUT", 0.3)

    def streams() -> set[threading.Thread]:
        return {thread for thread in threading.enumerate() if thread.name == "claimlock-stream"}

    before = streams()
    client = Claimlock(claimlock_service.endpoint, pipeline=True)
    transport = client._core.connection().transport
    really = transport.open_pipeline
    opened: list[set[threading.Thread]] = []

    def open_pipeline(*given: Any) -> Any:
        stream = really(*given)
        # Record it now: the stream may be closed by the time the call returns.
        opened.append(streams() - before)
        return stream

    monkeypatch.setattr(transport, "open_pipeline", open_pipeline)
    for number in range(2):
        client.claim(pb.ClaimRequest(key=name))
        assert len(opened) > number
        assert opened[-1]
        eventually(lambda: not streams() - before)
