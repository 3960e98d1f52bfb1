"""A lock has one holder by default: after a dropped handle or a lost lease, and inside Django's transactions."""

from . import django_setup  # noqa: F401

# isort: split
import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import grpc
import pytest
from django.db import transaction
from django.test import TestCase

from claimlock import CallFailed, Claimlock, LeaseLost, LockHeld, LockRequest, UsageError, idempotent, locked
from claimlock.celery import locked_task
from claimlock.testing import Proxy, Service, start_claimlock
from claimlock.v1 import coordination_pb2 as pb

from .conftest import eventually, hurried
from .operator_ import force_release, is_held
from .test_leases import on_the_stream
from .test_unusual_servers import serving

type Acquire = Callable[[Claimlock, str], Any]


@pytest.mark.parametrize(
    "acquire",
    [
        lambda client, name: client.try_lock(name, lease=2, lock_delay=0),
        lambda client, name: asyncio.run(client.as_async().try_lock(name, lease=2, lock_delay=0)),
        lambda client, name: client.lock_all([name, f"{name}-other"], lease=2, lock_delay=0),
    ],
)
def test_dropped_lock_expires(claimlock_client: Claimlock, name: str, acquire: Acquire, caplog: Any) -> None:
    assert acquire(claimlock_client, name)
    eventually(lambda: caplog.records)
    assert claimlock_client.try_lock(name) is None
    claimlock_client.lock(name, wait=20).release()
    assert [(each.levelname, "dropped" in each.message) for each in caplog.records] == [("ERROR", True)]


@pytest.mark.parametrize(
    ("acquire", "own", "default"),
    [
        (lambda client, name: client.lock(name).release(), None, 5),
        (lambda client, name: client.lock(name, end_on_close=True).release(), None, 10),
        (lambda client, name: client.lock(name, lock_delay=0).release(), 0, None),
        (lambda client, name: client.lock(name, lease=60, renew=False).release(), None, None),
        (lambda client, name: client.lock_all([name]).release(), None, 5),
        (lambda client, name: client.lock_all([LockRequest(name, lock_delay=0)], lock_delay=7).release(), 0, None),
        (lambda client, name: client.lead(name, lambda *_: 1), None, 5),
        (lambda client, name: locked(name, client=client)(lambda: 1)(), None, 5),
        (lambda client, name: locked_task(name, client=client)(lambda: 1)(), None, 5),
    ],
)
def test_lock_delay(name: str, acquire: Acquire, own: int | None, default: int | None) -> None:
    sent = {}

    def refuse(request: pb.AcquireLockRequest, context: Any) -> None:
        sent.update({field.name: getattr(value, "seconds", None) for field, value in request.ListFields()})
        context.abort(grpc.StatusCode.PERMISSION_DENIED, "recorded")

    with serving(AcquireLock=refuse) as endpoint, Claimlock(endpoint) as client:
        with pytest.raises(CallFailed, match="recorded"):
            acquire(client, name)
    assert (sent.get("lock_delay"), sent.get("default_lock_delay")) == (own, default)


@pytest.mark.parametrize(
    ("acquire", "acquires_first"),
    [
        (lambda client, name: client.lock(name).__enter__(), False),
        (lambda client, name: client.lock_all([name]).__enter__(), False),
        (lambda client, name: client.lead(name, lambda *_: 1), False),
        (lambda client, name: locked(name, client=client, lease=60, renew=False)(lambda: 1)(), False),
        (lambda client, name: locked_task(name, client=client)(lambda: 1)(), False),
        (lambda client, name: client.try_lock(name).__enter__(), True),
        (lambda client, name: client.acquire(LockRequest(name)).__enter__(), True),
        (lambda client, name: client.lock(name, lease=60, renew=False).__enter__(), True),
    ],
)
def test_block_in_atomic(claimlock_client: Claimlock, name: str, acquire: Acquire, acquires_first: bool) -> None:
    with transaction.atomic(), pytest.raises(UsageError, match="before the commit"):
        acquire(claimlock_client, name)
    assert bool(claimlock_client._core._connections) == acquires_first
    with claimlock_client.lock(name, wait=0), transaction.atomic():
        assert claimlock_client.try_lock(f"{name}-throttle", lease=60, renew=False)


def test_refused_lock_frees_the_key(claimlock_client: Claimlock, name: str) -> None:
    once = idempotent(name, on_lease_over="mark_uncertain", client=claimlock_client)
    work = once(locked(name, client=claimlock_client)(lambda: 1))
    with transaction.atomic(), pytest.raises(UsageError):
        work()
    assert work() == 1


class TestOwnTransaction(TestCase):
    @pytest.fixture(autouse=True)
    def _work(self, claimlock_client: Claimlock, name: str) -> None:
        self.work = locked(name, client=claimlock_client)(lambda: 1)

    def test_only_the_test_cases_is_exempt(self) -> None:
        assert self.work() == 1
        with transaction.atomic(), pytest.raises(UsageError):
            self.work()


@pytest.mark.parametrize("end", ["force", "close"])
@pytest.mark.parametrize("block", ["lock", "group", "context manager", "exit stack"])
@pytest.mark.parametrize("waits_in", ["reader", "generator", "reader, with a task per item"])
def test_loss_in_async_generator(
    claimlock_service: Service, claimlock_client: Claimlock, name: str, end: str, block: str, waits_in: str
) -> None:
    client, produced = claimlock_client.as_async(), []

    @asynccontextmanager
    async def wrapped() -> AsyncIterator[Any]:
        async with AsyncExitStack() as stack:
            yield await stack.enter_async_context(client.lock(name))

    async def lose(lock: Any) -> None:
        await (client.close(0) if end == "close" else asyncio.to_thread(force_release, claimlock_service, name))
        await lock.lost
        await asyncio.sleep(20 if waits_in == "generator" else 0.05)

    async def items() -> AsyncIterator[Any]:
        blocks = {"lock": client.lock(name), "group": client.lock_all([name]), "context manager": wrapped()}
        async with AsyncExitStack() as stack, blocks.get(block, stack) as lock:
            lock = await stack.enter_async_context(client.lock(name)) if lock is stack else lock
            yield lock
            if waits_in == "generator":
                await lose(lock)
            produced.append("without the lock")
            yield lock

    async def read() -> None:
        generator = items()
        step = asyncio.ensure_future if "task" in waits_in else lambda awaitable: awaitable
        lock = await step(anext(generator))
        if waits_in != "generator":
            await lose(lock)
        with pytest.raises(LeaseLost):
            await step(anext(generator))

    asyncio.run(read())
    assert produced == []


def test_loss_cancels_the_user_of_a_context_manager(
    claimlock_service: Service, claimlock_client: Claimlock, name: str
) -> None:
    @asynccontextmanager
    async def wrapped() -> AsyncIterator[None]:
        async with claimlock_client.as_async().lock(name):
            yield

    async def main() -> None:
        async with wrapped():
            await asyncio.to_thread(force_release, claimlock_service, name)
            await asyncio.sleep(20)
            pytest.fail("the block was not cancelled")

    with pytest.raises(LeaseLost):
        asyncio.run(main())


@pytest.mark.parametrize("renew", [False, True])
def test_reconnects_after_a_short_renewal(claimlock_proxy: Proxy, name: str, renew: bool) -> None:
    def is_acquired() -> bool:
        try:
            return client.lock(f"{name}-probe-{time.monotonic()}", wait=0).release() == 0
        except CallFailed:
            return False

    with Claimlock(claimlock_proxy.endpoint) as client:
        client.leader(name)
        # A lock's own renewals have the call timeout of its acquisition.
        with hurried(client, 1):
            lock = client.lock(name, lease=1.4, renew=renew)
        claimlock_proxy.strand()
        stranded = time.monotonic()
        with hurried(client, 0.5):
            with pytest.raises((LeaseLost, CallFailed)):
                lock.renew()
            eventually(is_acquired)
        assert time.monotonic() - stranded < 5
        with client.lock(f"{name}-later", lease=2) as later:
            assert not later.lost.wait(3)


def test_close_ends_a_lease_on_disconnect(name: str) -> None:
    with start_claimlock() as service:
        client = Claimlock(service.endpoint)
        lock = client.lock(name, lease=60, end_on_close=True, lock_delay=0)
        on_the_stream(service)
        client.close()
        assert lock.lost.is_set()
        eventually(lambda: not is_held(service, name))


def test_holder_cannot_forge_a_log_line(claimlock_client: Claimlock, name: str) -> None:
    holder = "a\nb\x1bc\x85d\u2028e"
    with claimlock_client.lock(name, holder=holder, mode="shared"), pytest.raises(LockHeld) as held:
        claimlock_client.lock(name, wait=0)
    assert r"held by a\nb\x1bc\x85d\u2028e" in str(held.value)
    assert (held.value.holders[0].holder, held.value.holders[0].mode) == (holder, "SHARED")
