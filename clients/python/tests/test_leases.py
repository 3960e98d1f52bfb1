"""Lease renewal under faults, and timely reporting of losses."""

import asyncio

import pytest

from claimlock import Claim, Claimlock, Effect, LossReason, Request, outcome
from claimlock.testing import Proxy, Service

from .conftest import eventually


def claimed(attempt: outcome.Attempt[Claim]) -> Claim:
    assert isinstance(attempt, outcome.Claimed)
    return attempt.claim


@pytest.fixture
def client(claimlock_proxy: Proxy) -> Claimlock:
    return Claimlock(claimlock_proxy.endpoint, call_timeout=20)


def on_the_stream(client: Claimlock) -> None:
    """Waits until the client's leases have been renewed over its stream."""
    keep_alive = client._core.connection().keep_alive
    eventually(lambda: keep_alive._stream is not None and keep_alive._state.name == "ACTIVE")


def test_takeover_loses_claim(claimlock_service: Service, claimlock_client: Claimlock, name: str) -> None:
    with Proxy(claimlock_service.grpc_addr) as proxy, Claimlock(proxy.endpoint) as client:
        claim = claimed(client.begin(Request(name, lease=1.5, on_lease_over="take_over")))
        proxy.cut()
        assert claim.lost.wait(2.5)
        assert claim.lost.reason is LossReason.NOT_RENEWED
        other = claimed(claimlock_client.begin(Request(name, wait=20, on_lease_over="take_over")))
        proxy.pass_on()
        eventually(lambda: claim.lost.reason is LossReason.TAKEN_OVER)
        other.abandon(Effect.NONE)


def test_expired_claim_resumes(claimlock_proxy: Proxy, client: Claimlock, name: str) -> None:
    claim = claimed(client.begin(Request(name, lease=1.5, on_lease_over="take_over")))
    claimlock_proxy.cut()
    assert claim.lost.wait(2.5)
    claimlock_proxy.pass_on()
    eventually(lambda: not claim.lost.is_set())
    claim.raise_if_lost()
    claim.complete()


def test_dead_stream_is_reopened(claimlock_proxy: Proxy, client: Claimlock, name: str) -> None:
    """Even if no renewal is due soon."""
    lock = client.lock(name, lease=3600)
    on_the_stream(client)
    keep_alive = client._core.connection().keep_alive
    claimlock_proxy.strand()
    eventually(lambda: keep_alive._number > 1)
    on_the_stream(client)
    assert not lock.lost.is_set()
    lock.release()


def test_end_on_close_hands_over(
    claimlock_proxy: Proxy, claimlock_client: Claimlock, client: Claimlock, name: str
) -> None:
    lock = client.lock(name, lease=60, end_on_close=True, lock_delay=0)
    on_the_stream(client)
    claimlock_proxy.cut()
    assert lock.lost.wait(2)
    assert lock.lost.reason is LossReason.NOT_RENEWED
    claimlock_client.lock(name, wait=2).release()


def test_end_on_close_clean_release(claimlock_client: Claimlock, client: Claimlock, name: str) -> None:
    for _ in range(3):
        with client.lock(name, wait=20, end_on_close=True, lock_delay=60):
            on_the_stream(client)
    claimlock_client.lock(name, wait=20).release()


def test_idle_stream_closes(monkeypatch: pytest.MonkeyPatch, client: Claimlock, name: str) -> None:
    from claimlock._core.lease import keep_alive

    monkeypatch.setattr(keep_alive, "_IDLE_TIMEOUT", 0.1)
    for _ in range(2):
        with client.lock(name):
            on_the_stream(client)
        stream = client._core.connection().keep_alive
        eventually(lambda stream=stream: stream._task is None)  # type: ignore[misc]
        assert stream._stream is None


@pytest.mark.stress
def test_leases_share_one_stream(claimlock_service: Service, name: str) -> None:
    with Claimlock(claimlock_service.endpoint, call_timeout=30) as client:

        async def main() -> None:
            asynchronous = client.as_async()
            locks = []
            for block in range(0, 1000, 100):
                taking = [asynchronous.try_lock(f"{name}-{block + one}", lease=9) for one in range(100)]
                locks += await asyncio.gather(*taking)
            await asyncio.sleep(12)
            assert all(lock is not None and not lock.lost.is_set() for lock in locks)

        asyncio.run(main())
        assert client._core.connection().keep_alive._number == 1
