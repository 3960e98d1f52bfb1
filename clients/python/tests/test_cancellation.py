"""A cancelled caller's grants are released, unless work may still use them."""

import asyncio
import contextlib
import gc
import itertools
import signal
import subprocess
import sys
import time
from collections import Counter
from functools import partial

import pytest

from claimlock import AsyncClaimlock, Claimlock, Effect, Request, ResponseGone, Uncertain, outcome
from claimlock.testing import Service

from .conftest import eventually
from .operator_ import is_claimed, is_held
from .test_processes import GEVENT, command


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


def test_closed_loop_keeps_no_grant(claimlock_service: Service, claimlock_client: Claimlock, name: str) -> None:
    """The grant arrives after the loop has been closed, with its task still pending."""
    loop = asyncio.new_event_loop()
    with claimlock_client.lock(name):
        loop.create_task(claimlock_client.as_async().lock(name).__aenter__())  # noqa: RUF006
        loop.run_until_complete(asyncio.sleep(0.1))
        loop.close()
    eventually(lambda: is_held(claimlock_service, name))
    gc.collect()
    eventually(lambda: is_free(claimlock_client, name))


@pytest.mark.parametrize("where", ["waiting", "working", "entering"])
def test_sigint_releases_blocks(claimlock_service: Service, claimlock_client: Claimlock, name: str, where: str) -> None:
    """Ctrl-C gives Python's usual exit code and traceback, and none from the client."""
    program = f"""
        client = Claimlock(endpoint)
        lock = client.lock(name)
        print("held", flush=True)
        if {where!r} == "waiting":
            client.lock(name)
        elif {where!r} == "working":
            with lock:
                time.sleep(60)
        else:
            while True:
                # An interrupt between the acquisition and the block leaves the lock to expire.
                with client.lock(name + "-other", lease=5):
                    pass
    """
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    process = subprocess.Popen(command(claimlock_service.endpoint, name, program), **pipes)
    assert process.stdout.readline() == "held\n"
    time.sleep(0.5)
    process.send_signal(signal.SIGINT)
    _, errors = process.communicate(timeout=5)
    assert errors.rstrip().endswith("KeyboardInterrupt"), errors
    assert "Exception ignored" not in errors
    assert is_free(claimlock_client, name) == (where == "working")
    eventually(lambda: is_free(claimlock_client, name + "-other"))


@pytest.mark.parametrize(
    ("caller", "prelude"),
    [
        ("with contextlib.suppress(KeyboardInterrupt): take(client)", ""),
        ("with contextlib.suppress(KeyboardInterrupt): take(client)", GEVENT),
        ("with contextlib.suppress(KeyboardInterrupt): asyncio.run(take_async())", ""),
        ("threading.Thread(target=take, args=(client,), daemon=True).start(); signal.pause()", ""),
    ],
    ids=["Ctrl-C", "gevent", "cancellation", "exit"],
)
@pytest.mark.parametrize("kind", ["lock", "claim"])
def test_unreceived_grant_is_rolled_back(
    claimlock_service, claimlock_client, claimlock_proxy, name: str, kind: str, caller: str, prelude: str
) -> None:
    program = f"""
        client, request = Claimlock(endpoint, call_timeout=20), Request(name, on_lease_over="mark_uncertain")
        take = lambda client: client.lock(name) if {kind!r} == "lock" else client.begin(request)
        async def take_async():
            await take(client.as_async())
        client.lock(name + "-before").release()
        input("\\n")
        {caller}
        input()
    """
    arguments = command(claimlock_proxy.endpoint, name, program, prelude)
    with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        process.stdout.readline()
        claimlock_proxy.hold_replies()
        process.stdin.write(b"\n")
        eventually(lambda: is_held(claimlock_service, name) or is_claimed(claimlock_service, name))
        process.send_signal(signal.SIGINT)
        with claimlock_client.lock(name, wait=10):
            claimlock_client.idempotent(Request(name, wait=10, on_lease_over="mark_uncertain"), lambda _: 1)
        claimlock_proxy.pass_on()
        process.communicate(b"\n", timeout=20)
    assert process.returncode == (-signal.SIGINT if "daemon" in caller else 0)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited", "ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("kind", ["lock", "claim"])
def test_interrupt_at_every_point(claimlock_client: Claimlock, name: str, kind: str) -> None:
    """Python runs signal handlers when a function starts, and when a native one returns."""
    runs, delivered = Counter(), set()

    def use(key: str) -> None:
        if kind == "claim":
            request = Request(key, lease=2, wait=5, on_lease_over="mark_uncertain")
            claimlock_client.idempotent(request, lambda _: runs.update([key]))
        else:
            with claimlock_client.lock(key, lease=2, lock_delay=0, wait=5):
                pass

    def profile(key: str, countdown: itertools.count, _: object, event: str, function: object) -> None:
        if event == "c_return" and function.__name__ == "deliver":
            delivered.add(key)
        if event in ("call", "c_return") and not next(countdown):
            raise KeyboardInterrupt

    use(name)
    keys = []
    for point in itertools.count():
        keys.append(f"{name}-{point}")
        with contextlib.suppress(KeyboardInterrupt):
            sys.setprofile(partial(profile, keys[-1], countdown := itertools.count(-point)))
            use(keys[-1])
            sys.setprofile(None)
        if next(countdown) <= 0:
            break
    gc.collect()
    assert 20 < len(delivered) < len(keys) - 20
    for key in keys:
        # Nothing is still renewed, and only a claim whose work may have started becomes uncertain.
        with contextlib.suppress(*((Uncertain, ResponseGone) if key in delivered else ())):
            use(key)
    assert set(runs.values()) <= {1}
