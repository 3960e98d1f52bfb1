"""One run of a feature at one size: its inputs, its checks and its meters."""

import asyncio
import base64
import random
import re
import string
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from interfaces import Interface, Json, Message, cpu_seconds


class Cost(NamedTuple):
    """Microseconds per unit of work."""

    time: float
    app: float
    server: float
    redis: float


async def each[T, R](action: Callable[[T], Awaitable[R]], items: Iterable[T], callers: int = 16) -> list[R]:
    """Returns the results in the order of their completion."""
    results, pending = list[R](), iter(items)

    async def call() -> None:
        for item in pending:
            results.append(await action(item))

    await asyncio.gather(*(call() for _ in range(callers)))
    return results


@dataclass
class Trial:
    interface: Interface
    direct: Json  # for set-up
    metrics_url: str
    server_pids: list[int]  # Claimlock's, and then that of its Redis
    rng: random.Random
    size: int
    costs: list[Cost] = field(default_factory=list)

    def name(self) -> str:
        return "".join(self.rng.choices(string.ascii_letters + string.digits, k=self.rng.randint(16, 64)))

    def names(self, count: int) -> list[str]:
        return [self.name() for _ in range(count)]

    def payload(self, size: int) -> str:
        return base64.b64encode(self.rng.randbytes(size)).decode()

    def document(self, members: int) -> Message:
        """JSON of about 100 bytes per member."""
        return {name: [self.rng.randrange(10**9), {"é": self.name()}] for name in self.names(members)}

    async def expect(self, outcomes: str, command: str, name: str, **arguments: Any) -> Message:
        policy = {"onLeaseOver": "TAKE_OVER"} if command == "begin" else {}
        result = await self.interface.do(command, name, **arguments, **policy)
        assert result["outcome"] in outcomes.split("|"), f"{command}: expected {outcomes}, got {result}"
        return result

    async def until_waiting(self, count: int) -> None:
        while True:
            async with self.direct.http.get(self.metrics_url) as response:
                if sum(map(float, re.findall(r"^claimlock_waiters\S* (.+)", await response.text(), re.M))) == count:
                    return
            await asyncio.sleep(0.05)

    @contextmanager
    def timed(self, units: float) -> Iterator[None]:
        def read() -> list[float]:
            server, *redis = self.server_pids
            return [time.perf_counter(), self.interface.cpu(), cpu_seconds([server]), cpu_seconds(redis)]

        before = read()
        yield
        used = [(end - start) / units * 1e6 for start, end in zip(before, read(), strict=True)]
        self.costs.append(Cost(*(max(part, 0.1) for part in used)))  # An idle application may use no CPU at all.
