"""Short requests do no avoidable work, and reusing grpc's polling thread delays nothing."""

import asyncio
import concurrent.futures
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from claimlock import Claimlock, Request
from claimlock._core.lease import lease
from claimlock._core.transport import channel, poller
from claimlock.asgi import IdempotencyMiddleware
from claimlock.testing import Proxy
from claimlock.v1 import coordination_pb2 as pb

from .conftest import eventually
from .test_processes import run


def test_short_request_sends_two_rpcs(claimlock_client, name, monkeypatch) -> None:
    monkeypatch.setattr(lease, "_FIRST_RENEWAL", 3600)
    connection = claimlock_client._core.connection()
    call, calls, sent = connection.sender.call, [], []

    def record(method: str, *args: Any) -> Any:
        calls.append(method)
        return call(method, *args)

    async def app(scope: Any, receive: Any, respond: Any) -> None:
        await respond({"type": "http.response.start", "status": 201})
        await respond({"type": "http.response.body", "body": b"created"})

    async def receive() -> dict[str, Any]:
        return {"type": "http.request", "body": b""}

    async def send(message: Any) -> None:
        sent.append(message)

    monkeypatch.setattr(connection.sender, "call", record)
    middleware = IdempotencyMiddleware(app, client=claimlock_client, shared=True, on_lease_over="take_over", lease=600)
    scope = {"type": "http", "method": "POST", "path": "/", "headers": [(b"idempotency-key", name.encode())]}
    asyncio.run(middleware(scope, receive, send))

    assert sent[-1]["body"] == b"created"
    assert calls == ["Claim", "Complete"]
    assert connection._keep_alive is None


@pytest.fixture
def client(claimlock_proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> Iterator[Claimlock]:
    """A client whose polling thread stays parked until it is woken."""
    monkeypatch.setattr(poller, "_IDLE_TIMEOUT", 3600)
    with Claimlock(claimlock_proxy.endpoint) as client:
        yield client


def park(client: Claimlock, proxy: Proxy, key: str) -> None:
    """Makes a call that ends on the polling thread, and waits until that thread is parked."""
    connection = client._core.connection()
    proxy.hold_replies()
    with concurrent.futures.ThreadPoolExecutor() as pool:
        calling = pool.submit(client.claim, pb.ClaimRequest(key=key))
        eventually(lambda: connection._transport and any(each._users for each in connection.transport._channels))
        proxy.pass_on()
        calling.result(20)
    eventually(lambda: connection.transport.primary._poller._wakeup)


@pytest.fixture
def polling_threads(monkeypatch: pytest.MonkeyPatch) -> list[threading.Thread]:
    """The thread on which each unary call has ended."""
    threads, post = [], channel.post

    def record(*args: Any) -> None:
        threads.append(threading.current_thread())
        post(*args)

    monkeypatch.setattr(channel, "post", record)
    return threads


def test_calls_share_polling_thread(client, claimlock_proxy, polling_threads, name) -> None:
    for _ in range(5):
        park(client, claimlock_proxy, name)
    assert len(polling_threads) == 5
    (thread,) = set(polling_threads)
    client.close()
    eventually(lambda: not thread.is_alive())


def test_idle_polling_thread_exits(client, claimlock_proxy, polling_threads, name, monkeypatch) -> None:
    monkeypatch.setattr(poller, "_IDLE_TIMEOUT", 0.01)
    park(client, claimlock_proxy, name)
    eventually(lambda: not polling_threads[0].is_alive())
    client.lock(name).release()


def test_stream_polled_around_calls(client, claimlock_proxy, name) -> None:
    park(client, claimlock_proxy, name)
    keep_alive = client._core.connection().keep_alive
    with client.lock(name, lease=6):
        eventually(lambda: keep_alive._state.name == "ACTIVE")
        client.idempotent(Request(f"{name}-other", on_lease_over="take_over"), lambda _: 1)
        last = keep_alive._last_message_at
        eventually(lambda: keep_alive._last_message_at > last)
        assert keep_alive._number == 1


def test_fork_unparks_poller(claimlock_service, name) -> None:
    run(
        claimlock_service,
        name,
        """
        from claimlock._core.transport import poller
        from claimlock.v1 import coordination_pb2 as pb
        poller._IDLE_TIMEOUT = 3600
        holder, client = Claimlock(endpoint), Claimlock(endpoint)
        # A raw call, because a KeepAlive stream would keep the holder's thread polling.
        token = holder.acquire_lock(pb.AcquireLockRequest(resource=name)).acquired.lock_token
        request = pb.AcquireLockRequest(resource=name, wait={"seconds": 20})
        waiter = threading.Thread(target=client.acquire_lock, args=(request,))
        waiter.start()
        while not holder.acquire_lock(pb.AcquireLockRequest(resource=name)).held.queue_length:
            time.sleep(0.01)
        forked(lambda: None)
        assert not poller._parked
        holder.release_lock(pb.ReleaseLockRequest(resource=name, lock_token=token))
        waiter.join()
        """,
    )
