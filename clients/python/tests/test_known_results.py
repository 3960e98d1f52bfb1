"""Finished work is not repeated if its caller is cancelled before the result is stored."""

import asyncio
import gc
import signal
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from claimlock import AsyncClaimlock, CallFailed, Claimlock, Request, Response, outcome
from claimlock.testing import Proxy, Service

from .conftest import claimed, hurried
from .test_processes import run


class TimeIsUp(BaseException):
    """Raised in a job at its time limit."""


@pytest.fixture
def charge_then_time_out(claimlock_proxy: Proxy) -> Iterator[Callable[[], int]]:
    """Work that disconnects the client, and sets the time limit to one second from then."""

    def tell(*_: object) -> None:
        raise TimeIsUp

    def charge() -> int:
        claimlock_proxy.cut()
        alarm.start()
        return 1

    before = signal.signal(signal.SIGALRM, tell)
    # Signal this thread: delivery to another would not interrupt the wait.
    alarm = threading.Timer(1, signal.pthread_kill, (threading.get_ident(), signal.SIGALRM))
    yield charge
    alarm.cancel()
    signal.signal(signal.SIGALRM, before)


def replayed(client: Claimlock, name: str, **options: Any) -> Response | None:
    """The result of a retry that waits for the previous attempt to end."""
    attempt = client.begin(Request(name, wait=30, on_lease_over="take_over", **options))
    assert isinstance(attempt, outcome.Replay), "the work would be done again"
    return attempt.response


@pytest.mark.parametrize("pipeline", [False, True])
def test_cancel_during_complete(claimlock_proxy: Proxy, claimlock_client: Claimlock, name: str, pipeline: bool) -> None:
    async def main() -> None:
        charged = asyncio.Event()

        async def charge(_: object) -> int:
            claimlock_proxy.cut()
            charged.set()
            return 1

        async with AsyncClaimlock(claimlock_proxy.endpoint, call_timeout=60, pipeline=pipeline) as client:
            charging = asyncio.ensure_future(client.idempotent(Request(name, on_lease_over="take_over"), charge))
            await charged.wait()
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(charging, 0.3)
            claimlock_proxy.pass_on()
            assert (await asyncio.to_thread(replayed, claimlock_client, name)).body == b"1"

    asyncio.run(main())


def test_time_limit_before_complete(claimlock_client: Claimlock, name: str) -> None:
    def store_as(_: object) -> object:
        raise TimeIsUp

    with pytest.raises(TimeIsUp):
        claimlock_client.idempotent(Request(name, on_lease_over="take_over"), lambda _: 1, store_as=store_as)
    assert replayed(claimlock_client, name) is None


def test_time_limit_during_complete(
    claimlock_proxy: Proxy, claimlock_client: Claimlock, name: str, charge_then_time_out: Callable[[], int]
) -> None:
    with Claimlock(claimlock_proxy.endpoint, call_timeout=60) as client:
        with pytest.raises(TimeIsUp):
            client.idempotent(Request(name, on_lease_over="take_over"), lambda _: charge_then_time_out())
        claimlock_proxy.pass_on()
        assert replayed(claimlock_client, name).body == b"1"


def test_celery_limit_during_complete(
    claimlock_proxy: Proxy, claimlock_client: Claimlock, name: str, charge_then_time_out: Callable[[], int]
) -> None:
    pytest.importorskip("celery")
    from claimlock.celery import idempotent_task

    with Claimlock(claimlock_proxy.endpoint, call_timeout=60) as client:
        protect = idempotent_task(key=name, scope="charges", on_lease_over="take_over", client=client)
        with pytest.raises(TimeIsUp):
            protect(charge_then_time_out)()
        gc.collect()
        claimlock_proxy.pass_on()
        assert replayed(claimlock_client, name, scope="charges", json={"args": [], "kwargs": {}}).body == b"1"


def test_failed_complete_keeps_claim(claimlock_proxy: Proxy, claimlock_client: Claimlock, name: str) -> None:
    with Claimlock(claimlock_proxy.endpoint) as client:
        with pytest.raises(CallFailed), claimed(client, name) as claim:
            claimlock_proxy.cut()
            with hurried(client):
                claim.complete(Response(201, (), b"receipt"))
        claimlock_proxy.pass_on()
        assert replayed(claimlock_client, name) == Response(201, (), b"receipt")


def test_explicit_abandon_wins(claimlock_proxy: Proxy, claimlock_client: Claimlock, name: str) -> None:
    with Claimlock(claimlock_proxy.endpoint) as client:
        with claimed(client, name) as claim:
            claimlock_proxy.cut()
            with hurried(client), pytest.raises(CallFailed):
                claim.complete(Response(201, (), b"receipt"))
            claimlock_proxy.pass_on()
            claim.abandon()
        assert claimed(claimlock_client, name).taken_over


@pytest.mark.parametrize("goes_on", [False, True])
def test_close_stores_pending_result(
    claimlock_proxy: Proxy, claimlock_client: Claimlock, name: str, goes_on: bool
) -> None:
    client = Claimlock(claimlock_proxy.endpoint)
    claim = claimed(client, name)
    claimlock_proxy.cut()
    with hurried(client):
        with pytest.raises(CallFailed):
            claim.complete(Response(201, (), b"receipt"))
        if goes_on:
            # Retry in the background, as the middleware does.
            claim._claim.complete_later(Response(201, (), b"receipt"), None)
            time.sleep(0.8)
    threading.Timer(3, claimlock_proxy.pass_on).start()
    client.close()
    assert replayed(claimlock_client, name) == Response(201, (), b"receipt")


def test_oversized_deferred_result(claimlock_client: Claimlock, name: str) -> None:
    claim = claimed(claimlock_client, name)
    claim._claim.complete_later(Response(200, (), b"x" * (2 * 1024 * 1024)), None)
    assert replayed(claimlock_client, name) is None


def test_exit_keeps_pending_result(claimlock_service: Service, claimlock_client: Claimlock, name: str) -> None:
    run(
        claimlock_service,
        name,
        """
        from claimlock.testing import Proxy
        proxy = Proxy(endpoint.removeprefix("http://"))
        client = Claimlock(proxy.endpoint)
        claim = client.begin(Request(name, on_lease_over="take_over")).claim
        proxy.black_hole()
        client._core.connection().native.set_call_timeout(2)
        try:
            claim.complete(Response(201, (), b"receipt"))
        except CallFailed:
            back = threading.Timer(3, proxy.pass_on)
            back.daemon = True
            back.start()
        """,
    )
    assert replayed(claimlock_client, name) == Response(201, (), b"receipt")
