"""Repeated operations leak no resources."""

import asyncio
import gc
import os
import threading
from pathlib import Path

import pytest

from claimlock import Claimlock, Request

from .conftest import eventually


def resident() -> int:
    """Bytes of memory."""
    fields = Path("/proc/self/statm").read_text().split()
    return int(fields[1]) * os.sysconf("SC_PAGE_SIZE")


def files() -> int:
    return len(os.listdir("/proc/self/fd"))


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
    gc.collect()
    before = resident(), files(), threading.active_count()
    for number in range(1, 5):
        asyncio.run(block(number, 2000))
    core = claimlock_client._core.connection()
    eventually(lambda: not core.held and not core._background and not core.keep_alive._leases)
    gc.collect()
    assert files() <= before[1] + 5
    assert threading.active_count() <= before[2] + 2
    assert resident() < before[0] + 30 * 1024 * 1024


def test_clients_do_not_leak(claimlock_client: Claimlock, name: str) -> None:
    endpoint = claimlock_client.settings.endpoint

    def use(number: int) -> None:
        client = Claimlock(endpoint)
        client.lock(f"{name}-{number}").release()
        if number % 2:
            client.close()

    for number in range(10):
        use(number)
    gc.collect()
    before = files(), threading.active_count()
    for number in range(100):
        use(number)
    gc.collect()
    eventually(lambda: files() <= before[0] + 10)
    eventually(lambda: threading.active_count() <= before[1] + 10)
