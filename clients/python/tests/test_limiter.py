import asyncio
import math

import pytest

from claimlock import Claimlock, DeadlineExceeded, ErrorKind, Request, Unavailable
from claimlock._core.transport import failure
from claimlock._core.transport.limiter import Limiter, sheds_at_once
from claimlock.http.client_adapter import AsyncAdapter, BlockingAdapter


@pytest.mark.parametrize(
    ("calls", "rejected", "gap", "at", "limit"),
    [(100, 2, 0.001, 2, 51), (100, 2, 0.001, 3.1, 5000), (2000, 0, 0.4, 2, 500), (2000, 0, 0.6, 2, 5000)],
    ids=["halved once, then raised", "lifted", "queue in the client", "paused server"],
)
def test_limit(calls: int, rejected: int, gap: float, at: float, limit: int) -> None:
    """Calls start at 0 s. Three end ``gap`` apart, with a rejection or a response. The rest time out."""
    limiter = Limiter()
    assert all(limiter.start(0, True) for _ in range(calls))
    for i in range(calls):
        limiter.finish(min(i + 1, 3) * gap, 0, failure.shed() if i < rejected else None if i < 3 else TimeoutError())
    assert sum(limiter.start(at, True) for _ in range(5000)) == limit
    assert limiter.start(at, False)


def test_queue_order() -> None:
    async def main() -> None:
        limiter = Limiter()
        limiter._active_until, limiter._limit, limiter._in_flight = math.inf, 1, 1
        first, second, third = (asyncio.create_task(limiter.wait(math.inf)) for _ in range(3))
        await asyncio.sleep(0)
        limiter.finish(0, 0, TimeoutError())
        first.cancel()  # It has the slot, and must pass it on.
        assert await asyncio.wait_for(second, 20)
        assert not third.done()

    asyncio.run(main())


def test_queue_outlasts_overload() -> None:
    async def main() -> None:
        limiter = Limiter()
        limiter._active_until, limiter._limit, limiter._in_flight = 3, 40, 40
        calls = [asyncio.create_task(limiter.wait(math.inf)) for _ in range(100)]
        await asyncio.sleep(0)
        for _ in range(40):
            limiter.finish(6, 0, DeadlineExceeded("no response", kind=ErrorKind.DEADLINE_EXCEEDED))
        await asyncio.wait_for(asyncio.gather(*calls[:20]), 20)
        assert not any(call.done() for call in calls[20:])
        assert not limiter.start(6, True)
        sheds_at_once.set(True)
        assert limiter.start(6, True), "middleware was shed in an outage"

    asyncio.run(main())


@pytest.mark.parametrize("adapter", [AsyncAdapter, BlockingAdapter])
def test_middleware_sheds_at_once(claimlock_client: Claimlock, name: str, adapter: type) -> None:
    limiter = claimlock_client._core.connection().transport.limiter
    limiter._active_until, limiter.wait = math.inf, None
    with pytest.raises(Unavailable, match="concurrency limit"):
        asyncio.run(adapter(claimlock_client).begin(Request(name, on_lease_over="take_over")))
