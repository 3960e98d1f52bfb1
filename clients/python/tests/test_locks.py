"""Locks: acquired, waited for, held in blocks, and released."""

import asyncio
import gc
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest

from claimlock import AsyncClaimlock, Claimlock, LeaseLost, LockHeld, LockMode, LockRequest, LossReason, Request
from claimlock.testing import Proxy, Service

from .conftest import eventually
from .operator_ import force_release


def test_mutual_exclusion(claimlock_client: Claimlock, name: str) -> None:
    lock = claimlock_client.try_lock(name, holder="first")
    assert lock is not None
    assert claimlock_client.try_lock(name) is None
    with pytest.raises(LockHeld) as refused:
        claimlock_client.lock(name, wait=0.2)
    assert [holder.holder for holder in refused.value.holders] == ["first"]
    assert refused.value.holders[0].fencing_token == lock.fencing_token
    assert "first" in str(refused.value)
    assert lock.release() == 0
    again = claimlock_client.try_lock(name)
    assert again is not None
    assert again.fencing_token > lock.fencing_token
    again.release()


def test_unbounded_wait(claimlock_client: Claimlock, name: str) -> None:
    first = claimlock_client.lock(name)
    threading.Timer(1.0, first.release).start()
    with claimlock_client.lock(name) as second:
        assert second.fencing_token > first.fencing_token


def test_double_release_and_spent_token(claimlock_client: Claimlock, name: str) -> None:
    lock = claimlock_client.lock(name, token="spent-token-of-a-test")
    assert lock.release() == lock.release() == 0
    with pytest.raises(LeaseLost) as lost:
        claimlock_client.lock(name, token="spent-token-of-a-test")
    assert lost.value.loss.reason is LossReason.RELEASED


def test_semaphore_limit(claimlock_client: Claimlock, name: str) -> None:
    def take() -> object:
        return claimlock_client.try_lock(name, mode=LockMode.SHARED, max_holders=2)

    held = [take(), take()]
    assert all(held)
    assert take() is None
    assert claimlock_client.try_lock(name) is None


def test_hold_at_least(claimlock_client: Claimlock, name: str) -> None:
    lock = claimlock_client.lock(name, hold_at_least=30)
    assert 25 < lock.release() <= 30
    assert claimlock_client.try_lock(name) is None


def test_leave_keeps_lock(claimlock_client: Claimlock, name: str) -> None:
    lock = claimlock_client.lock(name, lease=2, lock_delay=0)
    lock.leave()
    del lock
    gc.collect()
    assert claimlock_client.try_lock(name) is None
    claimlock_client.lock(name, wait=3.5).release()


def test_close_keeps_lock_and_reconnects(claimlock_service: Service, claimlock_client: Claimlock, name: str) -> None:
    client = Claimlock(claimlock_service.endpoint)
    lock = client.lock(name)
    client.close()
    assert lock.lost.reason is LossReason.RELEASED
    assert claimlock_client.try_lock(name) is None
    lock.release()
    with client.lock(name, wait=0):
        pass
    client.close()


def test_loss_raises_at_block_exit(claimlock_service: Service, claimlock_client: Claimlock, name: str) -> None:
    with pytest.raises(LeaseLost) as lost, claimlock_client.lock(name) as lock:
        lock.raise_if_lost()
        assert not lock.lost.wait(0.05)
        assert lock.lost.reason is None
        force_release(claimlock_service, name)
        # After a second the lease is on the stream, which reports the loss.
        assert lock.lost.wait(3)
        with pytest.raises(LeaseLost):
            lock.raise_if_lost()
    assert lost.value.loss.reason is LossReason.FORCED


def test_loss_does_not_mask_error(claimlock_service: Service, claimlock_client: Claimlock, name: str) -> None:
    with pytest.raises(ZeroDivisionError), claimlock_client.lock(name):
        force_release(claimlock_service, name)
        1 // 0  # noqa: B018


def test_loss_found_at_release_raises(claimlock_service: Service, claimlock_client: Claimlock, name: str) -> None:
    with pytest.raises(LeaseLost), claimlock_client.lock(name):
        force_release(claimlock_service, name)


@pytest.mark.parametrize("ended_by", ["its block", "its last reference", "the end of its client"])
def test_lost_lock_keeps_delay(claimlock_proxy: Proxy, claimlock_client: Claimlock, name: str, ended_by: str) -> None:
    client = Claimlock(claimlock_proxy.endpoint)
    lock = client.lock(name, lease=1.5, lock_delay=60)
    core = client._core.connection()
    claimlock_proxy.cut()
    assert lock.lost.wait(2.5)
    claimlock_proxy.pass_on()
    if ended_by == "its block":
        with pytest.raises(LeaseLost), lock:
            pass
    elif ended_by == "its last reference":
        del lock
        gc.collect()
        eventually(lambda: not core.held)
    # Waits for background releases.
    client.close(timeout=30)
    assert claimlock_client.try_lock(name) is None


def test_loss_cancels_task(claimlock_service: Service, async_claimlock_client: AsyncClaimlock, name: str) -> None:
    async def main() -> None:
        with pytest.raises(LeaseLost) as lost:
            async with async_claimlock_client.lock(name):
                await asyncio.to_thread(force_release, claimlock_service, name)
                await asyncio.sleep(40)
        assert lost.value.loss.reason is LossReason.FORCED
        # The task continues, and can still be cancelled.
        await asyncio.sleep(0)
        task = asyncio.current_task()
        assert task is not None
        assert task.cancelling() == 0

    began = time.monotonic()
    asyncio.run(main())
    assert time.monotonic() - began < 4


def test_cancel_on_loss_disabled(claimlock_service: Service, async_claimlock_client: AsyncClaimlock, name: str) -> None:
    async def main() -> list[str]:
        did = []
        with pytest.raises(LeaseLost):
            async with async_claimlock_client.lock(name, cancel_on_loss=False) as lock:
                await asyncio.to_thread(force_release, claimlock_service, name)
                loss = await lock.lost
                assert loss.reason is LossReason.FORCED
                await asyncio.sleep(0.1)
                did.append("went on")
        return did

    assert asyncio.run(main()) == ["went on"]


def test_client_shared_across_loops(async_claimlock_client: AsyncClaimlock, name: str) -> None:
    async def work() -> int:
        async with async_claimlock_client.lock(name, wait=20) as lock:
            return lock.fencing_token

    with ThreadPoolExecutor(4) as pool:
        tokens = list(pool.map(asyncio.run, [work() for _ in range(4)]))
    tokens.append(asyncio.run(work()))
    assert len(set(tokens)) == 5


def test_renewal_with_blocked_loop(
    async_claimlock_client: AsyncClaimlock, claimlock_client: Claimlock, name: str
) -> None:
    async def main() -> None:
        async with async_claimlock_client.lock(name, lease=2) as lock:
            time.sleep(3)  # noqa: ASYNC251
            assert not lock.lost.is_set()
            assert claimlock_client.try_lock(name) is None

    asyncio.run(main())


def test_waiters_do_not_leak(claimlock_client: Claimlock, name: str) -> None:
    with claimlock_client.lock(name), ThreadPoolExecutor(20) as pool:
        waiters = [pool.submit(claimlock_client.lock, name, wait=0.5) for _ in range(20)]
        assert {type(waiter.exception()) for waiter in waiters} == {LockHeld}
    claimlock_client.lock(name, wait=0).release()
    core = claimlock_client._core.connection()
    eventually(lambda: not core.held and not core._background)


def test_group_options_apply_to_names(claimlock_client: Claimlock, name: str) -> None:
    repeats = [name, LockRequest(name, lease=timedelta(minutes=1), mode=LockMode.SHARED)]
    with claimlock_client.lock_all(repeats, lease=60, mode=LockMode.SHARED):
        assert claimlock_client.try_lock(name, mode=LockMode.SHARED)


def test_released_lock_wakes_no_watcher(claimlock_client: Claimlock, name: str) -> None:
    with claimlock_client.lock(name, lease=2) as lock:
        pass
    eventually(lock.lost.is_set)
    assert not lock.lost.wait(0.1)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda client: client.lock("a", mode="shared", max_holders=2**40), "invalid max_holders"),
        (lambda client: client.lock_all([1]), "name or a LockRequest, got int"),
        (lambda client: client.idempotent("key", print), "expected a Request"),
        (
            lambda client: client.begin(Request("k", body="x", on_lease_over="take_over")),
            "body: expected bytes, got str",
        ),
        (lambda client: Claimlock(tenant=3), "invalid tenant.*str"),
    ],
)
def test_bad_argument_is_named(claimlock_client: Claimlock, call: Any, message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        call(claimlock_client)


def test_unencodable_name(claimlock_client: Claimlock) -> None:
    with pytest.raises(ValueError, match="cannot be encoded as UTF-8"):
        claimlock_client.try_lock("\ud800")


def test_lead_resigns_on_exit(claimlock_client: Claimlock, name: str) -> None:
    with pytest.raises(SystemExit):
        claimlock_client.lead(name, lambda *_: sys.exit())
    assert claimlock_client.try_lock(name)


def test_lead_signals_the_end_of_a_term(claimlock_client: Claimlock, name: str) -> None:
    cancelled = claimlock_client.lead(name, lambda _, cancelled: cancelled)
    assert cancelled is not None
    assert cancelled.is_set()
    assert claimlock_client.lead(name, lambda *_: 1, stop=cancelled) is None


def test_leader_cleanup_at_shutdown(claimlock_client: Claimlock, name: str) -> None:
    started, cleaned = asyncio.Event(), asyncio.Event()

    async def work(_: int) -> None:
        try:
            started.set()
            await asyncio.Future()
        finally:
            await asyncio.sleep(0.2)
            cleaned.set()

    async def main() -> object:
        return asyncio.create_task(claimlock_client.as_async().lead(name, work)), await started.wait()

    asyncio.run(main())
    assert cleaned.is_set()
