"""Network and server failures."""

import threading
import time

import pytest

from claimlock import Claimlock, ClaimlockError, Invalid, Request, Response, Unavailable
from claimlock.testing import Proxy, Service, start_claimlock

from .conftest import eventually
from .operator_ import waiters


def test_unreachable_server_error(claimlock_proxy: Proxy, name: str) -> None:
    claimlock_proxy.cut()
    with Claimlock(claimlock_proxy.endpoint, call_timeout=1.5) as client:
        began = time.monotonic()
        with pytest.raises(Unavailable) as away:
            client.begin(Request(name, on_lease_over="take_over"))
        assert time.monotonic() - began < 3
        assert claimlock_proxy.endpoint in str(away.value)
        assert "CLAIMLOCK_ENDPOINT" in str(away.value)
        assert not away.value.nothing_happened


def test_non_grpc_endpoint_error(claimlock_service: Service, name: str) -> None:
    with Claimlock(f"http://{claimlock_service.http_addr}", call_timeout=1) as client:
        with pytest.raises(ClaimlockError) as told:
            client.begin(Request(name, on_lease_over="take_over"))
    assert claimlock_service.http_addr in str(told.value)


def test_max_age_keeps_queue_order(name: str) -> None:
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


def test_oversized_message_fails_locally(claimlock_client: Claimlock, name: str) -> None:
    with pytest.raises(Invalid, match="reference") as refused:
        claimlock_client.begin(Request(name, body=b"x" * (81 * 1024 * 1024), on_lease_over="take_over"))
    assert refused.value.reason == "TOO_LARGE"


def test_large_response_round_trip() -> None:
    with (
        start_claimlock(flags=["--max-response-body", "8MiB", "--store-timeout", "20s"]) as service,
        Claimlock(service.endpoint, call_timeout=30) as client,
    ):
        body = bytes(range(256)) * (6 * 4096)
        client.idempotent(Request("large", on_lease_over="take_over"), lambda _: Response(200, (), body))
        replayed = client.idempotent(Request("large", on_lease_over="take_over"), lambda _: Response())
        assert replayed.value.body == body


@pytest.mark.stress
def test_calls_survive_drain(name: str) -> None:
    """Calls in flight during a restart all succeed, with no connection error."""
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
def test_max_age_is_transparent(name: str) -> None:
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
