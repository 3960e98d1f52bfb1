"""Work that was done, and whose result was not stored when its caller gave up: it is not done again."""

from __future__ import annotations

import asyncio
import gc
import signal
import threading
import time
from collections.abc import Callable, Iterator

import pytest

from claimlock import AsyncClaimlock, CallFailed, Claim, Claimlock, Request, Response, outcome
from claimlock._core import completion_retry
from claimlock.http.client_adapter import complete_later
from claimlock.testing import Proxy, Service

from .conftest import hurried
from .test_processes import run


class TimeIsUp(BaseException):
    """What a job hears at its time limit."""


@pytest.fixture
def time_limit() -> Iterator[Callable[[], None]]:
    """Sets it, to a second from now."""

    def tell(*_: object) -> None:
        raise TimeIsUp

    before = signal.signal(signal.SIGALRM, tell)
    # To this thread alone: on another it would wake nobody who waits here.
    alarm = threading.Timer(1, signal.pthread_kill, (threading.get_ident(), signal.SIGALRM))
    yield alarm.start
    alarm.cancel()
    signal.signal(signal.SIGALRM, before)


def claimed(attempt: outcome.Attempt[Claim]) -> Claim:
    assert isinstance(attempt, outcome.Claimed)
    return attempt.claim


def replayed(client: Claimlock, name: str) -> Response | None:
    """What the next try gets, which waits for the last one to end."""
    attempt = client.begin(Request(name, wait=30))
    assert isinstance(attempt, outcome.Replay), "the work would be done again"
    return attempt.response


@pytest.mark.parametrize("pipeline", [False, True])
def test_a_caller_who_gives_up_while_its_result_is_stored_does_not_have_it_done_again(
    claimlock_proxy: Proxy, claimlock_client: Claimlock, name: str, pipeline: bool
) -> None:
    async def main() -> None:
        charged = asyncio.Event()

        async def charge(_: object) -> int:
            claimlock_proxy.cut()
            charged.set()
            return 1

        async with AsyncClaimlock(claimlock_proxy.endpoint, call_timeout=60, pipeline=pipeline) as client:
            charging = asyncio.ensure_future(client.idempotent(Request(name), charge))
            await charged.wait()
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(charging, 0.3)
            claimlock_proxy.pass_on()
            response = await asyncio.to_thread(replayed, claimlock_client, name)
            assert response is not None
            assert response.body == b"1"

    asyncio.run(main())


def test_a_job_whose_time_is_up_before_its_result_is_stored_is_not_done_again(
    claimlock_client: Claimlock, name: str
) -> None:
    def store_as(_: object) -> object:
        raise TimeIsUp

    with pytest.raises(TimeIsUp):
        claimlock_client.idempotent(Request(name), lambda _: 1, store_as=store_as)
    assert replayed(claimlock_client, name) is None


def test_a_job_whose_time_is_up_while_its_result_is_stored_is_not_done_again(
    claimlock_proxy: Proxy, claimlock_client: Claimlock, name: str, time_limit: Callable[[], None]
) -> None:
    with Claimlock(claimlock_proxy.endpoint, call_timeout=60) as client:

        def charge(_: object) -> int:
            claimlock_proxy.cut()
            time_limit()
            return 1

        with pytest.raises(TimeIsUp):
            client.idempotent(Request(name), charge)
        claimlock_proxy.pass_on()
        response = replayed(claimlock_client, name)
        assert response is not None
        assert response.body == b"1"


def test_a_task_of_celery_whose_time_is_up_while_its_result_is_stored_is_not_done_again(
    claimlock_proxy: Proxy, claimlock_client: Claimlock, name: str, time_limit: Callable[[], None]
) -> None:
    pytest.importorskip("celery")
    from claimlock.celery import idempotent_task

    with Claimlock(claimlock_proxy.endpoint, call_timeout=60) as client:

        @idempotent_task(key=name, scope="charges", on_lease_over="take_over", client=client)
        def charge() -> int:
            claimlock_proxy.cut()
            time_limit()
            return 1

        with pytest.raises(TimeIsUp):
            charge()
        gc.collect()
        claimlock_proxy.pass_on()
        attempt = claimlock_client.begin(Request(name, scope="charges", json={"args": [], "kwargs": {}}, wait=30))
        assert isinstance(attempt, outcome.Replay)


def test_a_block_that_ends_by_the_failure_to_store_its_result_does_not_abandon_it(
    claimlock_proxy: Proxy, claimlock_client: Claimlock, name: str
) -> None:
    with Claimlock(claimlock_proxy.endpoint) as client:
        with pytest.raises(CallFailed), claimed(client.begin(Request(name))) as claim:
            claimlock_proxy.cut()
            with hurried(client):
                claim.complete(Response(201, (), b"receipt"))
        claimlock_proxy.pass_on()
        assert replayed(claimlock_client, name) == Response(201, (), b"receipt")


def test_a_block_that_abandons_its_claim_though_its_result_is_known_is_obeyed(
    claimlock_proxy: Proxy, claimlock_client: Claimlock, name: str
) -> None:
    with Claimlock(claimlock_proxy.endpoint) as client:
        with claimed(client.begin(Request(name))) as claim:
            claimlock_proxy.cut()
            with hurried(client), pytest.raises(CallFailed):
                claim.complete(Response(201, (), b"receipt"))
            claimlock_proxy.pass_on()
            claim.abandon()
        assert claimed(claimlock_client.begin(Request(name))).taken_over


@pytest.mark.parametrize("goes_on", [False, True])
def test_a_client_that_is_closed_before_a_result_is_stored_does_not_abandon_it(
    claimlock_proxy: Proxy, claimlock_client: Claimlock, name: str, goes_on: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = Claimlock(claimlock_proxy.endpoint)
    claim = claimed(client.begin(Request(name)))
    claimlock_proxy.cut()
    with hurried(client):
        with pytest.raises(CallFailed):
            claim.complete(Response(201, (), b"receipt"))
        if goes_on:
            # As the middleware does. When the client is closed the next try is far off.
            monkeypatch.setattr(completion_retry, "_INITIAL_BACKOFF", 60.0)
            complete_later(claim, Response(201, (), b"receipt"), None)
            time.sleep(0.8)
    threading.Timer(3, claimlock_proxy.pass_on).start()
    client.close()
    assert replayed(claimlock_client, name) == Response(201, (), b"receipt")


def test_a_program_that_ends_before_a_result_is_stored_does_not_abandon_it(
    claimlock_service: Service, claimlock_client: Claimlock, name: str
) -> None:
    run(
        claimlock_service,
        name,
        """
        from claimlock.testing import Proxy
        proxy = Proxy(endpoint.removeprefix("http://"))
        client = Claimlock(proxy.endpoint)
        claim = client.begin(Request(name)).claim
        proxy.black_hole()
        client._core.connection().timeout = 2
        try:
            claim.complete(Response(201, (), b"receipt"))
        except CallFailed:
            back = threading.Timer(3, proxy.pass_on)
            back.daemon = True
            back.start()
        """,
    )
    assert replayed(claimlock_client, name) == Response(201, (), b"receipt")
