"""Retry and lease rules, with stubbed responses."""

import asyncio
import contextlib
import math
import selectors
import time
from collections.abc import Awaitable, Callable, Coroutine
from datetime import timedelta

import pytest

from claimlock import Loss, LossReason, Unavailable
from claimlock._core.lease.lease import LeaseEvents, LeaseTerms, OnExpiry, Renewal, Renewed, Renewer, first_renewal
from claimlock._core.lease.loss import LossState
from claimlock._core.transport import failure, wire
from claimlock._core.transport.call import Backoff, RetryBudget, attempt_deadline
from claimlock.v1 import coordination_pb2 as pb

LEASE = 0.15
Renew = Callable[[float], Awaitable[Renewal]]


class Waiting(selectors.DefaultSelector):
    """A selector with a virtual clock. Time advances only here, so a busy machine cannot delay anything."""

    def __init__(self) -> None:
        super().__init__()
        # Ahead of the real clock, which leases also check.
        self.now = time.monotonic() + 3600

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = super().select(None if timeout is None else 0)
        if not ready and timeout is not None:
            self.now += timeout
        return ready


def run(main: Coroutine[None, None, None]) -> None:
    waiting = Waiting()
    with contextlib.closing(asyncio.SelectorEventLoop(waiting)) as loop:
        loop.time = lambda: waiting.now  # type: ignore[method-assign]
        try:
            loop.run_until_complete(main)
        finally:
            left = asyncio.all_tasks(loop)
            for task in left:
                task.cancel()
            loop.run_until_complete(asyncio.wait([*left, loop.create_task(asyncio.sleep(0))]))


def unavailable() -> Unavailable:
    error = failure.stream_is_down()
    assert isinstance(error, Unavailable)
    return error


class Kept:
    """A lease whose renewals receive scripted responses."""

    def __init__(self, renew: Renew, after: OnExpiry = OnExpiry.STOP, lease: float = LEASE) -> None:
        self.loss = LossState()
        self.events = LeaseEvents()
        self.renewals: list[float] = []
        loop = asyncio.get_running_loop()

        async def counted(limit: float) -> Renewal:
            self.renewals.append(loop.time())
            return await renew(limit)

        self.granted = loop.time()
        terms = LeaseTerms(lease, self.granted + lease, after, first_renewal(lease, end_on_close=False))
        self.keeping = asyncio.ensure_future(Renewer(terms, self.loss, self.events, counted).run())

    async def lost(self, within: float = 20) -> Loss:
        return await asyncio.wait_for(self.loss.wait_async(), within)


async def renewed(_: float) -> Renewal:
    return Renewed(LEASE)


async def away(_: float) -> Renewal:
    raise unavailable()


async def never(_: float) -> Renewal:
    await asyncio.sleep(3600)
    raise AssertionError


async def until(is_so: Callable[[], bool]) -> None:
    while not is_so():  # noqa: ASYNC110
        await asyncio.sleep(0.005)


@pytest.mark.parametrize("renew", [away, never])
def test_unrenewed_lock_expires_on_time(renew: Renew) -> None:
    async def main() -> None:
        kept = Kept(renew)
        assert (await kept.lost()).reason is LossReason.NOT_RENEWED
        loop = asyncio.get_running_loop()
        assert loop.time() >= kept.granted + LEASE
        count = len(kept.renewals)
        await asyncio.sleep(LEASE * 2)
        assert len(kept.renewals) == count, "it is renewed no more"
        assert kept.keeping.done()

    run(main())


def test_expired_claim_resumes() -> None:
    async def main() -> None:
        number = 0

        async def renew(limit: float) -> Renewal:
            nonlocal number
            number += 1
            return await (away if number < 8 else renewed)(limit)

        kept = Kept(renew, OnExpiry.KEEP_RENEWING)
        assert (await kept.lost()).reason is LossReason.NOT_RENEWED
        await until(lambda: kept.loss.loss is None)
        kept.keeping.cancel()

    run(asyncio.wait_for(main(), 20))


def test_reported_loss_is_final() -> None:
    async def main() -> None:
        async def renew(_: float) -> Renewal:
            return Loss(LossReason.TAKEN_OVER, "taken over")

        kept = Kept(renew, OnExpiry.KEEP_RENEWING)
        assert (await kept.lost()).reason is LossReason.TAKEN_OVER
        await asyncio.sleep(LEASE)
        assert len(kept.renewals) == 1

    run(main())


def test_renewal_bug_does_not_mask_loss() -> None:
    async def main() -> None:
        async def renew(_: float) -> Renewal:
            raise ZeroDivisionError

        assert (await Kept(renew).lost()).reason is LossReason.NOT_RENEWED

    run(main())


def test_immediate_renewal() -> None:
    async def main() -> None:
        async def long(_: float) -> Renewal:
            return Renewed(3600)

        kept = Kept(long, lease=3600)
        for count in range(1, 4):
            await asyncio.sleep(0.01)
            kept.events.renew = True
            kept.events.wake()
            await until(lambda count=count: len(kept.renewals) >= count)  # type: ignore[misc]
        kept.keeping.cancel()

    run(asyncio.wait_for(main(), 20))


@pytest.mark.parametrize("again", [True, False])
def test_broken_stream_needs_new_renewal(again: bool) -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        answer = asyncio.Event()
        number = 0

        async def renew(limit: float) -> Renewal:
            nonlocal number
            number += 1
            mine = number
            await answer.wait()
            return Renewed(3600) if mine == 1 or again else await away(limit)

        kept = Kept(renew, lease=3600)
        kept.events.renew = True
        kept.events.wake()
        await asyncio.sleep(0.05)
        kept.events.disconnected = (loop.time(), loop.time() + LEASE * 3)
        kept.events.wake()
        kept.events.renew = True
        kept.events.wake()
        await asyncio.sleep(0.05)
        answer.set()
        try:
            lost = await kept.lost(LEASE * 6)
        except TimeoutError:
            assert again
        else:
            assert not again
            assert lost.reason is LossReason.NOT_RENEWED
        kept.keeping.cancel()

    run(main())


def test_backoff_bounds() -> None:
    pauses = Backoff()
    for repeat in range(40):
        pause = pauses.next(0.5, math.inf, 2.0)
        assert pause is not None
        assert 0.5 <= pause <= 0.5 + min(0.05 * 2**repeat, 2.0)


def test_backoff_respects_deadline() -> None:
    assert Backoff().next(None, 0.01, 2.0) is None
    assert Backoff().next(5, 4, 2.0) is None
    pause = Backoff().next(None, 0.06, 2.0)
    assert pause is not None
    assert pause <= 0.03


@pytest.mark.parametrize(
    ("text", "lasted", "outlasts"),
    [("closed", 1, False), ("closed", 7, True), ("failed to connect", 7, False), ("no healthy upstream", 1, True)],
)
def test_wait_outlasts_outage(text: str, lasted: float, outlasts: bool) -> None:
    first, later = (failure.failure("UNAVAILABLE", each, failure.Details(), "") for each in (text, "closed"))
    tries = RetryBudget(10, 1000, waits=True, now=0, wait_end=990)
    assert tries.pause(0, lasted, first) is not None
    assert (tries.pause(500, 501, later) is not None) == outlasts
    assert tries.pause(999, 1000, later) is None
    assert RetryBudget(10, 10, waits=False, now=0, wait_end=0).pause(0, 10, first) is None


@pytest.mark.parametrize(
    ("timeout", "ends"), [(4.9, [4.9]), (5, [2.5, 5]), (10, [2.5, 5, 10]), (30, [2.5, 5, 10, 20, 30])]
)
def test_attempt_timeouts_grow(timeout: float, ends: list[float]) -> None:
    assert [attempt_deadline(0, now, timeout, 100) for now in (0, *ends[:-1])] == ends


def test_large_request_extends_attempt() -> None:
    assert attempt_deadline(0, 0, 30, 6 * 1024 * 1024) == 12


@pytest.mark.parametrize(
    ("duration", "seconds", "nanos"),
    [
        (1, 1, 0),
        (0.1, 0, 100_000_000),
        (timedelta(milliseconds=1500), 1, 500_000_000),
        (-1.5, -1, -500_000_000),
        (math.inf, 315_360_000, 0),
        (0, 0, 0),
    ],
)
def test_duration_types(duration: float | timedelta, seconds: int, nanos: int) -> None:
    sent = wire.to_wire(duration)
    assert (sent.seconds, sent.nanos) == (seconds, nanos)


def test_invalid_durations() -> None:
    with pytest.raises(ValueError, match="timedelta"):
        wire.to_wire(math.nan)


def test_own_completion_is_not_a_loss() -> None:
    async def renew(_: float) -> Renewal:
        return wire.loss(pb.Lost(completed_by_holder=True))

    async def main() -> None:
        kept = Kept(renew, OnExpiry.KEEP_RENEWING)
        with pytest.raises(TimeoutError):
            await kept.lost(LEASE * 10)
        assert (len(kept.renewals), kept.loss.loss, kept.loss.is_completed) == (1, None, True)

    run(main())
