"""An application that takes locks for run.py: `locks.py STYLE CALLERS VARIANT ENDPOINT REDIS_SOCKET_PATH`.

For each count on standard input, each caller takes that many locks. It then prints its CPU time so far.
"""

import asyncio
import sys
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from typing import Any

import redis.asyncio

from claimlock import AsyncClaimlock, Claimlock

HOLD_SECONDS = 20  # two renewals of the default lease
style, callers, variant, endpoint, redis_socket = sys.argv[1:]
resources = [str(uuid.uuid4()) for _ in range(int(callers))]


def new_lock() -> Callable[[str], Any]:
    if variant == "redis":
        store = (redis.asyncio.Redis if style == "asyncio" else redis.Redis)(unix_socket_path=redis_socket)
        return partial(store.lock, timeout=30)
    return (AsyncClaimlock if style == "asyncio" else Claimlock)(endpoint, pipeline=variant == "pipeline").lock


def run_blocking() -> None:
    """Under gevent, the pool's threads are greenlets."""
    lock, pool = new_lock(), ThreadPoolExecutor(len(resources))

    def call(count: int, resource: str) -> None:
        for _ in range(count):
            with lock(resource):
                pass

    for count in sys.stdin:
        list(pool.map(partial(call, int(count)), resources))
        print(time.process_time(), flush=True)


async def run_asyncio() -> None:
    lock = new_lock()

    async def call(count: int, resource: str) -> None:
        for _ in range(count):
            async with lock(resource):
                pass

    for count in sys.stdin:
        await asyncio.gather(*(call(int(count), resource) for resource in resources))
        print(time.process_time(), flush=True)


if style == "hold":
    # Prints the CPU time per second of holding every lock. Leaving a block raises an error if its lock was lost.
    with ExitStack() as stack:
        for held in map(new_lock(), resources):
            stack.enter_context(held)
        before = time.process_time()
        time.sleep(HOLD_SECONDS)
        print((time.process_time() - before) / HOLD_SECONDS)
elif style == "asyncio":
    asyncio.run(run_asyncio())
else:
    run_blocking()
