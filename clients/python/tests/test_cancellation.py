"""A cancelled caller's grants are released, unless work may still use them."""

import asyncio
import gc
import inspect
import signal
import subprocess
import sys
import textwrap
import threading
import time
from typing import Any

import pytest

from claimlock import AsyncClaimlock, Claimlock, Effect, LossReason, Request, outcome
from claimlock._core import runtime
from claimlock.testing import Proxy, Service

from .conftest import eventually
from .operator_ import is_held


def is_free(client: Claimlock, name: str) -> bool:
    lock = client.try_lock(name)
    if lock is not None:
        lock.release()
    return lock is not None


@pytest.mark.stress
@pytest.mark.parametrize("after", [0.0, 0.001, 0.002, 0.004, 0.008, 0.02])
def test_cancellation_leaks_no_grant(
    async_claimlock_client: AsyncClaimlock, claimlock_client: Claimlock, name: str, after: float
) -> None:
    cancelled = set()

    async def main() -> None:
        async def take(number: int):
            if number % 2:
                return await async_claimlock_client.lock(f"{name}-{number}")
            return await async_claimlock_client.begin(Request(f"{name}-{number}", on_lease_over="take_over"))

        for number in range(20):
            taking = asyncio.ensure_future(take(number))
            await asyncio.sleep(after)
            taking.cancel()
            await asyncio.wait([taking])
            if taking.cancelled():
                cancelled.add(number)
            elif number % 2:
                await taking.result().release()
            else:
                await taking.result().claim.abandon(Effect.UNKNOWN)
            del taking

    asyncio.run(main())
    gc.collect()
    for number in range(20):
        if number % 2:
            eventually(lambda number=number: is_free(claimlock_client, f"{name}-{number}"))  # type: ignore[misc]
        else:
            attempt = claimlock_client.begin(Request(f"{name}-{number}", wait=20, on_lease_over="take_over"))
            assert isinstance(attempt, outcome.Claimed)
            # A cancelled call never started its work, so this is not a takeover.
            assert not (attempt.claim.taken_over and number in cancelled)
            attempt.claim.abandon(Effect.NONE)


def test_drop_outlives_caller_loop(claimlock_service: Service, claimlock_client: Claimlock, name: str) -> None:
    async def main() -> None:
        client = AsyncClaimlock(claimlock_service.endpoint)
        lock = await client.lock(name, lease=2, lock_delay=0)
        assert not lock.lost.is_set()

    asyncio.run(main())
    gc.collect()
    eventually(lambda: is_free(claimlock_client, name))


def test_gc_leaves_handles_to_expire(claimlock_client: Claimlock, name: str) -> None:
    attempt = claimlock_client.begin(Request(name, lease=3, on_lease_over="take_over"))
    lock = claimlock_client.lock(name, lease=3, lock_delay=0)
    lost = lock.lost
    cycle: list[object] = [attempt, lock]
    cycle.append(cycle)
    del attempt, lock, cycle
    gc.collect()
    assert lost.wait(20)
    assert not is_free(claimlock_client, name)
    assert isinstance(claimlock_client.begin(Request(name, on_lease_over="take_over")), outcome.InFlight)
    eventually(lambda: is_free(claimlock_client, name))
    again = claimlock_client.begin(Request(name, wait=20, on_lease_over="take_over"))
    assert isinstance(again, outcome.Claimed)
    assert again.claim.taken_over


@pytest.mark.parametrize("where", ["waiting", "working", "entering"])
def test_sigint_releases_blocks(claimlock_service: Service, claimlock_client: Claimlock, name: str, where: str) -> None:
    """Ctrl-C gives Python's usual exit code and traceback, and none from the client."""
    program = f"""
        import sys, time
        from claimlock import Claimlock
        client = Claimlock({claimlock_service.endpoint!r})
        lock = client.lock({name!r})
        print("held", flush=True)
        if {where!r} == "waiting":
            client.lock({name!r})
        elif {where!r} == "working":
            with lock:
                time.sleep(60)
        else:
            while True:
                # An interrupt between the acquisition and the block leaves the lock to expire.
                with client.lock({name + "-other"!r}, lease=5):
                    pass
    """
    process = subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(program)], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    assert process.stdout.readline() == "held\n"
    time.sleep(0.5)
    process.send_signal(signal.SIGINT)
    _, errors = process.communicate(timeout=5)
    assert errors.rstrip().endswith("KeyboardInterrupt"), errors
    assert "Exception ignored" not in errors
    assert is_free(claimlock_client, name) == (where == "working")
    eventually(lambda: is_free(claimlock_client, name + "-other"))


@pytest.mark.parametrize("is_posted", [False, True])
def test_interrupted_start_leaves_no_unawaited_coroutine(monkeypatch: pytest.MonkeyPatch, is_posted: bool) -> None:
    running, work = runtime.current(), asyncio.sleep(0.01)
    ended = threading.Event()

    def interrupt(*args: Any) -> None:
        monkeypatch.undo()
        if is_posted:
            running.loop.post(*args)
        raise KeyboardInterrupt

    monkeypatch.setattr(running.loop, "post", interrupt)
    with pytest.raises(KeyboardInterrupt):
        running.submit(lambda: work, ended.set)
    eventually(lambda: inspect.getcoroutinestate(work) == inspect.CORO_CLOSED and ended.is_set() == is_posted)


def test_interrupted_call_rolls_back(claimlock_service: Service, claimlock_client: Claimlock, name: str) -> None:
    """The main thread is interrupted, and the process keeps running."""
    with Proxy(claimlock_service.grpc_addr) as proxy:
        program = f"""
            import signal, time
            from claimlock import Claimlock
            client = Claimlock({proxy.endpoint!r}, call_timeout=20)
            client.lock({name + "-before"!r}).release()
            print("ready", flush=True)
            input()
            try:
                client.lock({name!r})
            except KeyboardInterrupt:
                print("interrupted", flush=True)
            input()
        """
        process = subprocess.Popen(
            [sys.executable, "-c", textwrap.dedent(program)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert process.stdout is not None
        assert process.stdin is not None
        assert process.stdout.readline() == "ready\n"
        proxy.hold_replies()
        process.stdin.write("\n")
        process.stdin.flush()
        eventually(lambda: is_held(claimlock_service, name))
        process.send_signal(signal.SIGINT)
        assert process.stdout.readline() == "interrupted\n"
        proxy.pass_on()
        eventually(lambda: is_free(claimlock_client, name))
        process.communicate("\n", timeout=20)
        assert process.returncode == 0


def test_close_wakes_loss_waiter(claimlock_service: Service, name: str) -> None:
    client = Claimlock(claimlock_service.endpoint)
    lock = client.lock(name)
    heard: list[LossReason | None] = []

    def wait() -> None:
        lock.lost.wait(20)
        heard.append(lock.lost.reason)

    thread = threading.Thread(target=wait)
    thread.start()
    client.close()
    thread.join(20)
    assert heard == [LossReason.RELEASED]
