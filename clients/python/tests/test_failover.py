"""Name resolution and channel replacement. The conformance suite covers failover between real servers."""

import concurrent.futures
import contextlib
import socket
import threading
import time
from collections.abc import Iterator

import grpc
import pytest
from google.protobuf import duration_pb2

from claimlock import CallFailed, Claimlock, LockHeld
from claimlock._core.lease.keep_alive import _EndReason
from claimlock._core.transport import channel, endpoints
from claimlock.testing import Proxy, start_claimlock
from claimlock.v1 import coordination_pb2 as pb
from claimlock.v1 import coordination_pb2_grpc

from .conftest import eventually
from .operator_ import waiters
from .shared.harness import free_port

A, B, REFUSING = "127.0.0.1", "127.0.0.2", "127.0.0.3"


class Replica(coordination_pb2_grpc.CoordinationServiceServicer):
    """Responds with its own address."""

    def __init__(self, address, port):
        self.address = address
        self.is_healthy = True
        self.peers = set()
        self.server = grpc.server(concurrent.futures.ThreadPoolExecutor(8))
        coordination_pb2_grpc.add_CoordinationServiceServicer_to_server(self, self.server)
        self.port = self.server.add_insecure_port(f"{address}:{port}")
        self.server.start()

    def Claim(self, request, context):
        self.peers.add(context.peer())
        if not self.is_healthy:
            context.abort(grpc.StatusCode.UNAVAILABLE, "unhealthy")
        return pb.ClaimResponse(mismatch=pb.Mismatch(operation=self.address))


@pytest.fixture
def replicas() -> Iterator[dict[str, Replica]]:
    first = Replica(A, free_port())
    both = {A: first, B: Replica(B, first.port)}
    yield both
    for replica in both.values():
        replica.server.stop(0)


@pytest.fixture
def records(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The addresses of replicas.test."""
    addresses = []
    resolve = socket.getaddrinfo

    def getaddrinfo(host, *args, **kwargs):
        if host != "replicas.test":
            return resolve(host, *args, **kwargs)
        if not addresses:
            raise socket.gaierror
        return [(0, 0, 0, "", (address, 0)) for address in addresses]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(endpoints, "_RESOLVE_TIMEOUT", 20)
    return addresses


def connect(replicas: dict[str, Replica]) -> Claimlock:
    return Claimlock(f"http://replicas.test:{replicas[A].port}", call_timeout=20)


def served_by(client: Claimlock) -> str:
    return client.claim(pb.ClaimRequest(key="k")).mismatch.operation


@pytest.mark.parametrize("others", [[], [REFUSING, f"::ffff:{REFUSING}"]])
def test_spread_over_live_addresses(replicas, records, others) -> None:
    records += [A, B, *others]
    seen = set()
    for _ in range(100):
        with connect(replicas) as client:
            seen.add(served_by(client))
        if len(seen) > 1:
            break
    assert seen == {A, B}


def test_failover_without_dns(replicas, records) -> None:
    records += [A, B]
    with connect(replicas) as client:
        first = served_by(client)
        records.clear()
        replicas[first].is_healthy = False
        assert served_by(client) != first


def test_reconnect_resolves_again(replicas, records) -> None:
    records.append(A)
    with Proxy(f"{A}:{replicas[A].port}") as proxy:
        port = int(proxy.addr.rpartition(":")[2])
        replicas["new"] = Replica(B, port)
        with Claimlock(f"http://replicas.test:{port}") as client:
            assert served_by(client) == A
            records[:] = [B]
            proxy.cut_once()
            eventually(client._core.connection().transport.primary.is_disconnected)
            assert served_by(client) == B


def test_reconnect_limit_and_cleanup(replicas) -> None:
    replicas[A].is_healthy = False
    with Proxy(f"{A}:{replicas[A].port}") as proxy, Claimlock(proxy.endpoint, call_timeout=0.2) as client:
        began = time.monotonic()
        while len(replicas[A].peers) < 6:
            assert time.monotonic() - began < 30
            with contextlib.suppress(CallFailed):
                served_by(client)
        assert time.monotonic() - began >= 2
        eventually(lambda: proxy.connections == 1)


def test_retired_channel_keeps_waiter(name, monkeypatch) -> None:
    monkeypatch.setattr(channel, "_CLOSE_DELAY", 0)
    with (
        start_claimlock() as service,
        Proxy(service.grpc_addr) as proxy,
        Claimlock(service.endpoint) as holder,
        Claimlock(proxy.endpoint) as client,
        concurrent.futures.ThreadPoolExecutor() as pool,
    ):
        held = holder.lock(name)
        request = pb.AcquireLockRequest(resource=name, wait=duration_pb2.Duration(seconds=30))
        waiting = pool.submit(client.acquire_lock, request)
        eventually(lambda: waiters(service, name) == 1)
        client._core.connection().transport.primary.has_failed = True
        client.claim(pb.ClaimRequest(key=name))
        assert proxy.connections == 2
        held.release()
        assert waiting.result(20).HasField("acquired")
        eventually(lambda: proxy.connections == 1)


def test_drains_keep_leases_without_leaks(name, caplog) -> None:
    def streams() -> int:
        return sum(thread.name == "claimlock-stream" for thread in threading.enumerate())

    before = streams()
    with (
        start_claimlock(flags=["--max-stream-duration", "1s"]) as service,
        Proxy(service.grpc_addr) as proxy,
        Claimlock(proxy.endpoint, pipeline=True) as client,
    ):
        lock = client.lock(name, end_on_close=True)
        keep_alive = client._core.connection().keep_alive
        eventually(lambda: client.claim(pb.ClaimRequest(key=name)) and keep_alive._number > 5)
        eventually(lambda: streams() <= before + 2 and proxy.connections == 2, within=5)
        lock.raise_if_lost()
        # The lease is bound to the latest stream.
        eventually(lambda: any(keep_alive._leases.bound_to(keep_alive._number)))
    assert not caplog.records


@pytest.mark.parametrize("breaks", [False, True])
def test_end_on_close_stream_handover(claimlock_proxy, claimlock_client, name, breaks) -> None:
    with Claimlock(claimlock_proxy.endpoint) as client:
        lock = client.lock(name, lease=600, end_on_close=True)
        connection = client._core.connection()
        keep_alive = connection.keep_alive
        eventually(lambda: keep_alive._state.name == "ACTIVE")
        first = keep_alive._number
        claimlock_proxy.hold()
        connection.runtime.post(lambda: keep_alive._end(_EndReason.UNHEALTHY))
        eventually(lambda: keep_alive._number > first)
        if breaks:
            claimlock_proxy.cut()
            assert lock.lost.wait(20)
        else:
            claimlock_proxy.pass_on()
            eventually(lambda: not any(keep_alive._leases.bound_to(first)))
            eventually(lambda: any(keep_alive._leases.bound_to(keep_alive._number)))
            with pytest.raises(LockHeld):
                claimlock_client.lock(name, wait=0.5)
            lock.raise_if_lost()
