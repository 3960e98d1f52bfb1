"""Networks and services that fail."""

from __future__ import annotations

import asyncio
import threading
import time
from typing import Any

import pytest
from google.protobuf import duration_pb2

from claimlock import (
    AsyncClaimlock,
    Claimlock,
    ClaimlockError,
    DeadlineExceeded,
    InFlight,
    Invalid,
    QuotaExceeded,
    Request,
    Response,
    Unavailable,
    Unimplemented,
    outcome,
)
from claimlock._core import acquisition, failure
from claimlock.testing import Proxy, Service, start_claimlock
from claimlock.v1 import coordination_pb2 as pb

from .conftest import eventually, hurried
from .operator_ import is_claimed, waiters


@pytest.fixture
def client(claimlock_proxy: Proxy) -> Claimlock:
    return Claimlock(claimlock_proxy.endpoint, call_timeout=20)


def test_a_service_that_is_away_is_told_with_what_to_do(claimlock_proxy: Proxy, name: str) -> None:
    claimlock_proxy.cut()
    with Claimlock(claimlock_proxy.endpoint, call_timeout=1.5) as client:
        began = time.monotonic()
        with pytest.raises(Unavailable) as away:
            client.begin(Request(name))
        assert time.monotonic() - began < 3
        assert claimlock_proxy.endpoint in str(away.value)
        assert "CLAIMLOCK_ENDPOINT" in str(away.value)
        assert not away.value.nothing_happened


def test_what_is_no_grpc_service_is_told_so(claimlock_service: Service, name: str) -> None:
    with Claimlock(f"http://{claimlock_service.http_addr}", call_timeout=1) as client:
        with pytest.raises(ClaimlockError) as told:
            client.begin(Request(name))
    assert claimlock_service.http_addr in str(told.value)


def test_a_lost_reply_is_asked_for_again_with_the_same_token(
    claimlock_service: Service, claimlock_proxy: Proxy, client: Claimlock, name: str
) -> None:
    client.lock(name + "-before").release()
    claimlock_proxy.swallow_replies()

    def lose() -> None:
        eventually(lambda: is_claimed(claimlock_service, name))
        # The service is to have replied, too.
        time.sleep(0.5)
        claimlock_proxy.cut_once()

    threading.Thread(target=lose).start()
    attempt = client.begin(Request(name))
    assert isinstance(attempt, outcome.Claimed)
    assert attempt.claim.attempt == 1
    assert attempt.claim.already_held
    attempt.claim.complete()


def test_a_dead_peer_is_found_before_the_time_of_a_call_is_up(
    claimlock_proxy: Proxy, client: Claimlock, name: str
) -> None:
    """And what it was asked is asked over a new connection."""
    client.lock(name + "-before").release()
    claimlock_proxy.strand()
    began = time.monotonic()
    client.lock(name, wait=0).release()
    assert 1 < time.monotonic() - began < 8


def test_a_call_ends_by_its_deadline_whatever_the_network_does(
    claimlock_proxy: Proxy, client: Claimlock, name: str
) -> None:
    client.lock(name + "-before").release()
    claimlock_proxy.hold()
    began = time.monotonic()
    with pytest.raises((DeadlineExceeded, Unavailable)):
        client.claim(pb.ClaimRequest(key=name, claim_token="0123456789abcdef"), timeout=0.7)
    assert 0.5 < time.monotonic() - began < 2
    claimlock_proxy.pass_on()


def test_waiters_whose_connections_end_at_their_age_keep_their_places(name: str) -> None:
    with (
        start_claimlock(flags=["--max-connection-age", "1s"]) as service,
        Claimlock(service.endpoint) as client,
        Claimlock(service.endpoint) as other,
    ):
        first = client.lock(name)
        got: list[int] = []

        def wait(number: int) -> None:
            with (client, other)[number % 2].lock(name, wait=30):
                got.append(number)

        threads = []
        for number in range(4):
            threads.append(threading.Thread(target=wait, args=(number,)))
            threads[-1].start()
            eventually(lambda number=number: waiters(service, name) == number + 1)  # type: ignore[misc]
        time.sleep(3)
        first.release()
        for thread in threads:
            thread.join(20)
        assert got == [0, 1, 2, 3]


def test_what_was_granted_unheard_is_given_back(claimlock_proxy: Proxy, claimlock_client: Claimlock, name: str) -> None:
    with Claimlock(claimlock_proxy.endpoint) as client:
        client.lock(name + "-before").release()
        claimlock_proxy.swallow_replies()
        with hurried(client, 1.5), pytest.raises((Unavailable, DeadlineExceeded)):
            client.lock(name, wait=0)
        claimlock_proxy.pass_on()
        # Long before its lease is over.
        claimlock_client.lock(name, wait=20).release()


def test_what_was_granted_unheard_to_a_token_of_the_callers_own_stays(
    claimlock_proxy: Proxy, claimlock_client: Claimlock, name: str
) -> None:
    with Claimlock(claimlock_proxy.endpoint) as client:
        client.lock(name + "-before").release()
        claimlock_proxy.swallow_replies()
        with hurried(client, 1.5), pytest.raises((Unavailable, DeadlineExceeded)):
            client.begin(Request(name, token="token-of-the-caller-1"))
        time.sleep(0.5)
        claimlock_proxy.pass_on()
    with pytest.raises(InFlight):
        claimlock_client.idempotent(Request(name), lambda _: 1)
    attempt = claimlock_client.begin(Request(name, token="token-of-the-caller-1"))
    assert isinstance(attempt, outcome.Claimed)
    assert attempt.claim.already_held


@pytest.mark.parametrize("what", ["Claim", "AcquireLock"])
def test_a_grant_whose_lease_is_then_refused_to_be_told_is_given_back_and_not_called_nothing(
    claimlock_service: Service, claimlock_client: Claimlock, name: str, what: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As it was long on its way, it is asked what is left of its lease."""
    monkeypatch.setattr(acquisition, "is_stale", lambda *_: True)
    with Claimlock(claimlock_service.endpoint) as client:
        sender = client._core.connection().sender
        asked: list[str] = []
        really = sender.call

        async def call(method: str, message: Any, limit: float) -> Any:
            asked.append(method)
            if method == what and asked.count(what) == 2:
                raise failure.failure("RESOURCE_EXHAUSTED", "a quota", failure.Details("QUOTA_EXCEEDED"), "")
            return await really(method, message, limit)

        monkeypatch.setattr(sender, "call", call)
        with pytest.raises(QuotaExceeded) as refused:
            client.begin(Request(name)) if what == "Claim" else client.lock(name)
        assert not refused.value.nothing_happened
        if what == "Claim":
            again = claimlock_client.begin(Request(name, wait=20))
            assert isinstance(again, outcome.Claimed)
            assert not again.claim.taken_over
        else:
            claimlock_client.lock(name, wait=20).release()


@pytest.mark.stress
def test_over_a_thousand_calls_that_wait_do_not_hold_up_what_they_wait_for(
    claimlock_service: Service, name: str
) -> None:
    """As many as a service takes on a connection."""

    async def main() -> None:
        async with AsyncClaimlock(claimlock_service.endpoint, call_timeout=60) as client:
            held = await client.lock(name)
            attempt = await client.begin(Request(name))
            assert isinstance(attempt, outcome.Claimed)
            acquire = pb.AcquireLockRequest(resource=name, wait=duration_pb2.Duration(seconds=600))
            waiting = [asyncio.ensure_future(client.acquire_lock(acquire)) for _ in range(1100)]
            # Each is sent before what follows.
            await asyncio.sleep(0)
            await attempt.claim.complete()
            await held.release()
            for each in waiting:
                each.cancel()
            await asyncio.wait(waiting)

    asyncio.run(main())


def test_a_message_that_no_call_carries_is_refused_here(client: Claimlock, name: str) -> None:
    with pytest.raises(Invalid, match="reference") as refused:
        client.begin(Request(name, body=b"x" * (81 * 1024 * 1024)))
    assert refused.value.reason == "TOO_LARGE"


def test_a_large_response_goes_both_ways() -> None:
    with (
        start_claimlock(flags=["--max-response-body", "8MiB", "--store-timeout", "20s"]) as service,
        Claimlock(service.endpoint, call_timeout=30) as client,
    ):
        body = bytes(range(256)) * (6 * 4096)
        client.idempotent(Request("large"), lambda _: Response(200, (), body))
        replayed = client.idempotent(Request("large"), lambda _: Response())
        assert replayed.value.body == body


@pytest.mark.stress
def test_a_service_that_drains_hands_its_callers_on(name: str) -> None:
    """Calls in flight while a service restarts all end well: none is told of the connection that ended."""
    with start_claimlock() as service, Claimlock(service.endpoint, call_timeout=20) as client:
        stop = threading.Event()
        errors: list[BaseException] = []
        calls = [0]

        def load(number: int) -> None:
            while not stop.is_set():
                try:
                    with client.lock(f"{name}-{number}", wait=20):
                        calls[0] += 1
                except BaseException as error:
                    errors.append(error)

        threads = [threading.Thread(target=load, args=(number,)) for number in range(6)]
        for thread in threads:
            thread.start()
        for _ in range(2):
            time.sleep(0.5)
            service.restart()
        before = calls[0]
        eventually(lambda: errors or calls[0] > before + 20)
        stop.set()
        for thread in threads:
            thread.join(30)
        assert not errors


@pytest.mark.stress
def test_connections_that_grow_old_are_not_noticed(name: str) -> None:
    with (
        start_claimlock(flags=["--max-connection-age", "1s"]) as service,
        Claimlock(service.endpoint, call_timeout=10) as client,
    ):
        held = client.lock(name + "-held", lease=6)
        until = time.monotonic() + 8
        number = 0
        while time.monotonic() < until:
            number += 1
            with client.lock(f"{name}-{number % 5}", wait=20):
                pass
        assert not held.lost.is_set()
        held.release()


def test_an_older_service_is_told_so(name: str) -> None:
    import concurrent.futures

    import grpc

    server = grpc.server(concurrent.futures.ThreadPoolExecutor(2))
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        with Claimlock(f"http://127.0.0.1:{port}") as client, pytest.raises(Unimplemented) as told:
            client.begin(Request(name))
        assert told.value.nothing_happened
    finally:
        server.stop(0)


def test_a_dead_service_does_not_stop_other_tasks(client: Claimlock, claimlock_proxy: Proxy, name: str) -> None:
    claimlock_proxy.cut()

    async def main() -> None:
        calling = asyncio.ensure_future(client.as_async().claim(pb.ClaimRequest(key=name), timeout=30))
        for _ in range(30):
            await asyncio.sleep(0.01)
        assert not calling.done(), "it was waited for"
        calling.cancel()

    asyncio.run(main())


def test_over_a_quota_calls_come_back_when_there_is_room_for_as_long_as_they_have_time(name: str) -> None:
    async def begin(client: AsyncClaimlock, what: str, count: int) -> list[object]:
        calls = [client.begin(Request(f"{name}-{what}-{number}")) for number in range(count)]
        return list(await asyncio.gather(*calls, return_exceptions=True))

    async def main(endpoint: str) -> tuple[list[object], list[object]]:
        async with (
            AsyncClaimlock(endpoint, call_timeout=60) as patient,
            AsyncClaimlock(endpoint, call_timeout=1.5) as impatient,
        ):
            return await begin(patient, "patient", 5), await begin(impatient, "impatient", 20)

    with start_claimlock(flags=["--calls-per-second", "5", "--calls-burst", "1"]) as service:
        patient, impatient = asyncio.run(main(service.endpoint))
    assert all(isinstance(attempt, outcome.Claimed) for attempt in patient), patient
    refused = [error for error in impatient if isinstance(error, QuotaExceeded)]
    assert refused, impatient
    assert all((error.reason, error.nothing_happened) == ("QUOTA_EXCEEDED", True) for error in refused)
