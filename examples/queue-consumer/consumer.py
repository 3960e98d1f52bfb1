"""Ships orders off a Redis stream, which delivers at least once, and ships each once.

$ python3 queue-consumer/consumer.py NAME
"""

from __future__ import annotations

import os
import signal
import sqlite3
import sys
from collections.abc import Iterator
from pathlib import Path

import redis
from claimlock import Claim, Claimlock, ClaimlockError, Request

STREAM, GROUP = "orders", "shipping"
# How long a delivery may be without an acknowledgement before another consumer looks at it. It may be shorter than the
# work takes: that is found out by the claim.
IDLE_MS = int(os.environ.get("IDLE_MS", "10000"))
LEASE = float(os.environ.get("LEASE", "30"))


class Warehouse:
    """What is shipped. The order is unique: the last line of defence."""

    def __init__(self, file: str) -> None:
        self._database = sqlite3.connect(file, timeout=30, isolation_level=None)
        self._database.execute("CREATE TABLE IF NOT EXISTS parcels (order_id TEXT PRIMARY KEY, consumer TEXT NOT NULL)")

    def has(self, order_id: str) -> bool:
        return bool(self._database.execute("SELECT 1 FROM parcels WHERE order_id = ?", (order_id,)).fetchone())

    def ship(self, order_id: str, consumer: str) -> None:
        self._database.execute("INSERT INTO parcels VALUES (?, ?) ON CONFLICT DO NOTHING", (order_id, consumer))


class Consumer:
    def __init__(self, name: str, queue: redis.Redis, client: Claimlock, warehouse: Warehouse) -> None:
        self.name = name
        self.running = True
        self._queue = queue
        self._client = client
        self._warehouse = warehouse

    def run(self) -> None:
        """Until it is told to stop."""
        while self.running:
            for message_id, order in self._deliveries():
                self._take(message_id, order["id"])

    def _deliveries(self) -> Iterator[tuple[str, dict[str, str]]]:
        """Those that another consumer got and never acknowledged, and then new ones."""
        _, left, _ = self._queue.xautoclaim(STREAM, GROUP, self.name, min_idle_time=IDLE_MS, count=10)
        yield from left
        for _, messages in self._queue.xreadgroup(GROUP, self.name, {STREAM: ">"}, count=1, block=200):
            yield from messages

    def _take(self, message_id: str, order_id: str) -> None:
        try:
            # The order's own id, not that of the message: who put it into the queue may have done so twice.
            request = Request(order_id, scope="shipments", lease=LEASE, retention=7 * 86_400, on_lease_over="take_over")
            self._client.idempotent(request, lambda claim: self.ship(order_id, claim))
        except ClaimlockError as error:
            # Another consumer is at it, or nobody knows: not acknowledged, it comes again.
            print(f"{self.name} leaves {order_id}: {error}", flush=True)
        else:
            self.acknowledge(message_id)

    def ship(self, order_id: str, claim: Claim) -> None:
        if claim.taken_over and self._warehouse.has(order_id):
            return  # An earlier attempt did, and died before it could say so.
        print(f"{self.name} ships {order_id}", flush=True)
        self._warehouse.ship(order_id, self.name)

    def acknowledge(self, message_id: str) -> None:
        self._queue.xack(STREAM, GROUP, message_id)


def connect(name: str, kind: type[Consumer] = Consumer) -> Consumer:
    queue = redis.Redis.from_url(os.environ.get("REDIS_URL", "redis://127.0.0.1:6379"), decode_responses=True)
    try:
        queue.xgroup_create(STREAM, GROUP, id="0", mkstream=True)
    except redis.ResponseError as error:
        if "BUSYGROUP" not in str(error):
            raise
    database = os.environ.get("DATABASE", str(Path(__file__).with_name("warehouse.db")))
    return kind(name, queue, Claimlock(), Warehouse(database))


if __name__ == "__main__":
    consumer = connect(sys.argv[1] if len(sys.argv) > 1 else "consumer-1")
    signal.signal(signal.SIGTERM, lambda *_: setattr(consumer, "running", False))
    consumer.run()
