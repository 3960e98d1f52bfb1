"""Lease renewal under faults, and timely reporting of losses."""

import asyncio
import re
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator

import pytest

from claimlock import Claimlock, Effect, LossReason, Request
from claimlock.testing import Proxy, Service, start_claimlock

from .conftest import claimed, eventually


@pytest.fixture
def service() -> Iterator[Service]:
    """A server whose metrics count only this test."""
    with start_claimlock() as service:
        yield service


def metric(service: Service, pattern: str) -> int:
    """The sum of the series that match."""
    with urllib.request.urlopen(f"http://{service.http_addr}/metrics", timeout=10) as response:
        return sum(map(int, re.findall(rf"^{pattern}.* (\d+)$", response.read().decode(), re.M)))


def ended(service: Service, method: str) -> int:
    return metric(service, rf'grpc_server_handled_total\{{.*grpc_method="{method}"')


def on_the_stream(service: Service, leases: int = 1) -> None:
    eventually(lambda: metric(service, r"claimlock_leases\{") == leases)


def test_takeover_loses_claim(claimlock_service: Service, claimlock_client: Claimlock, name: str) -> None:
    with Proxy(claimlock_service.grpc_addr) as proxy, Claimlock(proxy.endpoint) as client:
        claim = claimed(client, name, lease=1.5)
        proxy.cut()
        assert claim.lost.wait(2.5)
        assert claim.lost.reason is LossReason.NOT_RENEWED
        other = claimed(claimlock_client, name, wait=20)
        proxy.pass_on()
        eventually(lambda: claim.lost.reason is LossReason.TAKEN_OVER)
        other.abandon(Effect.NONE)


def test_expired_claim_resumes(claimlock_proxy: Proxy, name: str) -> None:
    client = Claimlock(claimlock_proxy.endpoint, call_timeout=20)
    claim = claimed(client, name, lease=1.5)
    claimlock_proxy.cut()
    assert claim.lost.wait(2.5)
    claimlock_proxy.pass_on()
    eventually(lambda: not claim.lost.is_set())
    claim.raise_if_lost()
    claim.complete()


def test_short_work_sends_two_calls(service: Service, name: str) -> None:
    with Claimlock(service.endpoint) as client:
        client.idempotent(Request(name, lease=600, on_lease_over="take_over"), lambda _: 1)
    eventually(lambda: ended(service, "Complete"))
    assert (ended(service, "Claim"), ended(service, "(?!KeepAlive)[A-Za-z]+")) == (1, 2)


def test_end_on_close_hands_over(service: Service, name: str) -> None:
    with Proxy(service.grpc_addr) as proxy, Claimlock(proxy.endpoint) as client, Claimlock(service.endpoint) as other:
        lock = client.lock(name, lease=60, end_on_close=True, lock_delay=0)
        on_the_stream(service)
        proxy.cut()
        assert lock.lost.wait(2)
        assert lock.lost.reason is LossReason.NOT_RENEWED
        other.lock(name, wait=2).release()


def test_end_on_close_clean_release(service: Service, name: str) -> None:
    for _ in range(3):
        with Claimlock(service.endpoint) as client, client.lock(name, end_on_close=True, lock_delay=60):
            on_the_stream(service)
        on_the_stream(service, 0)


def test_drains_keep_leases_without_leaks(name: str, caplog: pytest.LogCaptureFixture) -> None:
    """Without a lock delay, any stream that counts as broken would lose the lock."""
    with (
        start_claimlock(flags=["--max-stream-duration", "1s", "--max-connection-age", "2s"]) as service,
        Proxy(service.grpc_addr) as proxy,
        Claimlock(proxy.endpoint, pipeline=True) as client,
    ):
        lock = client.lock(name, end_on_close=True, lock_delay=0)
        eventually(lambda: client.leader(name) and ended(service, "KeepAlive") > 5)
        eventually(lambda: proxy.connections <= 2, within=5)
        lock.raise_if_lost()
        assert not caplog.records


def test_second_connection_refused(claimlock_proxy: Proxy, name: str) -> None:
    with Claimlock(claimlock_proxy.endpoint) as client:
        client.leader(name)
        claimlock_proxy._listener.shutdown(socket.SHUT_RDWR)
        with client.lock(name, lease=3) as lock:
            assert not lock.lost.wait(5)


@pytest.mark.stress
def test_leases_share_one_stream(service: Service, name: str) -> None:
    async def main() -> None:
        taking = (client.as_async().lock(f"{name}-{number}", lease=9) for number in range(1000))
        locks = await asyncio.gather(*taking)
        await asyncio.sleep(12)
        assert not any(lock.lost.is_set() for lock in locks)
        assert ended(service, "KeepAlive") == 0

    with Claimlock(service.endpoint, call_timeout=30) as client:
        asyncio.run(main())


_STOPPED = """
import sys, time
from claimlock import Claimlock
with Claimlock(endpoint=sys.argv[1]) as client:
    lock = client.lock(sys.argv[2], lease=1.0)
    # Read the clock first: the process may be stopped as soon as it prints.
    began = at = time.monotonic()
    print("held", flush=True)
    while (now := time.monotonic()) - at < 2.0 and now < began + 60:
        at = now
    print(lock.lost.is_set(), flush=True)
"""


def test_expiry_seen_after_process_pause(claimlock_service: Service, name: str) -> None:
    command = [sys.executable, "-c", _STOPPED, claimlock_service.endpoint, name]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "held\n"
            process.send_signal(signal.SIGSTOP)
            time.sleep(3.0)
            process.send_signal(signal.SIGCONT)
            assert process.stdout.readline() == "True\n"
        finally:
            process.kill()
