"""Repeated operations leak no resources."""

import asyncio
import gc
import os
from pathlib import Path

import pytest

from claimlock import Claimlock, Request

from .conftest import eventually
from .test_processes import GEVENT, run


def resident() -> int:
    """Bytes of memory."""
    fields = Path("/proc/self/statm").read_text().split()
    return int(fields[1]) * os.sysconf("SC_PAGE_SIZE")


def files_and_threads() -> int:
    gc.collect()
    return len(os.listdir("/proc/self/fd")) + len(os.listdir("/proc/self/task"))


@pytest.mark.stress
def test_claims_and_locks_do_not_leak(claimlock_client: Claimlock, name: str) -> None:
    client = claimlock_client.as_async()

    async def work(_: object) -> int:
        return 1

    async def block(number: int, count: int) -> None:
        async def one(of: int) -> None:
            key = f"{name}-{number}-{of}"
            await client.idempotent(Request(key, retention=60, on_lease_over="take_over"), work)
            async with client.lock(key):
                pass

        for start in range(0, count, 50):
            await asyncio.gather(*(one(start + of) for of in range(50)))

    asyncio.run(block(0, 2000))
    before = files_and_threads(), resident()
    for number in range(1, 5):
        asyncio.run(block(number, 2000))
    core = claimlock_client._core.connection()
    eventually(lambda: not core.held and not core._background and files_and_threads() <= before[0] + 2)
    assert resident() < before[1] + 5 * 1024 * 1024


@pytest.mark.parametrize("ending", ["close", "drop", "loop"])
def test_clients_and_loops_do_not_leak(claimlock_client: Claimlock, name: str, ending: str) -> None:
    async def use(client: Claimlock) -> object:
        async with client.as_async().lock(name):
            return asyncio.get_running_loop()

    asyncio.run(use(claimlock_client))
    before, loops = files_and_threads(), []
    for _ in range(50):
        client = claimlock_client if ending == "loop" else Claimlock(claimlock_client.settings.endpoint)
        loops.append(asyncio.run(use(client)))
        if ending == "close":
            client.close()
    eventually(lambda: files_and_threads() <= before + 8)


def test_gevent_hubs_do_not_leak(claimlock_service, name: str) -> None:
    program = """
        from gevent.threadpool import ThreadPool
        client = Claimlock(endpoint)
        client.lock(name).release()
        before = len(os.listdir("/proc/self/fd"))
        for _ in range(20):
            (pool := ThreadPool(1)).apply(lambda: client.lock(name).release())
            pool.kill()
        gc.collect()  # The exception with which gevent ends a hub is in a reference cycle.
        assert len(os.listdir("/proc/self/fd")) < before + 20
        """
    run(claimlock_service, name, program, prelude=GEVENT)
