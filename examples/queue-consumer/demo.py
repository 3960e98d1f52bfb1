"""Three consumers ship orders, and two of them die at it. Each order is shipped once.

$ python3 queue-consumer/demo.py

It starts a redis-server of its own for the queue.
"""

from __future__ import annotations

import os
import signal
import sys
import tempfile
import uuid
from pathlib import Path

import redis
from claimlock import Claim

from consumer import GROUP, STREAM, Consumer, connect

sys.path.insert(0, str(Path(__file__).parent.parent))
from support.program import Program, until

ORDERS = 12


def die() -> None:
    """As a node does: no signal handler, no clean-up."""
    sys.stdout.flush()
    os.kill(os.getpid(), signal.SIGKILL)


class DiesBeforeItAcknowledges(Consumer):
    """Ships one order, and dies between that and the acknowledgement."""

    def acknowledge(self, message_id: str) -> None:
        die()


class DiesAtWork(Consumer):
    """Gets its first order, and dies before it shipped it."""

    def ship(self, order_id: str, claim: Claim) -> None:
        print(f"{self.name} dies with {order_id}", flush=True)
        die()


KINDS = {"dies-before-ack": DiesBeforeItAcknowledges, "dies-at-work": DiesAtWork}


def run(queue_url: str, folder: str) -> None:
    queue = redis.Redis.from_url(queue_url, decode_responses=True)
    until("Redis", lambda: answers(queue))
    env = {"REDIS_URL": queue_url, "DATABASE": f"{folder}/warehouse.db", "IDLE_MS": "500", "LEASE": "2"}

    # Ids that no earlier run used. The last order comes twice: its producer never heard that it was taken.
    orders = [f"order-{number}-{uuid.uuid4()}" for number in range(1, ORDERS + 1)]
    for order in [*orders, orders[-1]]:
        queue.xadd(STREAM, {"id": order})

    # One after the other, so that each gets an order to die with.
    dead = []
    for kind in KINDS:
        dead.append(Program.python("queue-consumer/demo.py", kind, **env))
        assert dead[-1].ends() == -signal.SIGKILL, dead[-1].lines
    print("one died with an order shipped and not acknowledged, one with an order that it had begun")

    with Program.python("queue-consumer/consumer.py", "survivor", **env) as survivor:
        until("all to be acknowledged", lambda: is_done(queue))
        assert survivor.stop() == 0

    shipped = [line.split()[-1] for consumer in [*dead, survivor] for line in consumer.lines if " ships " in line]
    assert sorted(shipped) == sorted(orders), shipped
    begun = dead[1].lines[0].split()[-1]
    assert f"survivor ships {begun}" in survivor.lines
    print(f"{len(orders)} orders in {queue.xlen(STREAM)} messages: each was shipped once, and all are acknowledged")


def answers(queue: redis.Redis) -> bool:
    try:
        return bool(queue.ping())
    except redis.ConnectionError:
        return False


def is_done(queue: redis.Redis) -> bool:
    """Whether all was delivered, and nothing of it waits for an acknowledgement."""
    group = queue.xinfo_groups(STREAM)[0]
    return group["name"] == GROUP and group["lag"] == 0 and group["pending"] == 0


if __name__ == "__main__":
    if len(sys.argv) > 1:
        connect(sys.argv[1], KINDS[sys.argv[1]]).run()
        sys.exit("did not die")
    with tempfile.TemporaryDirectory() as folder:
        socket = f"{folder}/redis.sock"
        server = os.environ.get("REDIS_SERVER", "redis-server")
        with Program([server, "--port", "0", "--unixsocket", socket, "--dir", folder, "--save", ""]):
            run(f"unix://{socket}", folder)
    print("as it should be")
