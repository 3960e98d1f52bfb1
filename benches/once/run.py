"""Compares a transaction that uses once with one that has the equivalent hand-written statements, and a
resumable checkout with the same bare steps.

CLAIMLOCK_BIN=target/release/claimlock clients/python/.venv/bin/python benches/once/run.py [POSTGRES_OPTION...]
"""

import json
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from uuid import uuid4

import psycopg

from claimlock import Claim, Claimlock, Request, Resumable, Steps
from claimlock.testing import start_claimlock

TRANSACTIONS = 3000
POSTGRES = [str(Path(__file__).parents[2] / "tests/system/effects/postgres.sh"), "--fsync=on", *sys.argv[1:]]
TABLES = """
CREATE TABLE orders (id serial PRIMARY KEY, cents int);
CREATE TABLE requests (key text PRIMARY KEY, result text);
"""


def insert_order(tx: psycopg.Connection) -> dict[str, int]:
    [(order,)] = tx.execute("INSERT INTO orders (cents) VALUES (%s) RETURNING id", [4200])
    return {"order": order}


def once(db: psycopg.Connection, claim: Claim) -> None:
    claim.once(db, "order", insert_order)


def hand_written(db: psycopg.Connection, claim: Claim) -> None:
    if db.execute("INSERT INTO requests VALUES (%s) ON CONFLICT DO NOTHING RETURNING key", [claim.key]).fetchone():
        db.execute("UPDATE requests SET result = %s WHERE key = %s", [json.dumps(insert_order(db)), claim.key])


def timed(db: psycopg.Connection, work: Callable[[psycopg.Connection, Claim], None], claim: Claim) -> float:
    start = time.perf_counter()
    with db.transaction():
        work(db, claim)
    return (time.perf_counter() - start) * 1000


def place_order(steps: Claim | Steps, _input: None = None) -> dict[str, int]:
    """The provider responds at once, which is the worst case for the ratio."""
    steps.call_once(db, "charge", run=lambda reference: reference, recover=lambda _reference: "found")
    with db.transaction():
        return steps.once(db, "order", insert_order)


def milliseconds(work: Callable[..., object], *arguments: object) -> float:
    start = time.perf_counter()
    work(*arguments)
    return (time.perf_counter() - start) * 1000


def request_time(handler: Callable[[Claim], object]) -> float:
    return milliseconds(client.idempotent, Request(uuid4().hex, on_lease_over="take_over"), handler)


def handler_time(handler: Callable[[Claim], object]) -> float:
    return client.idempotent(Request(uuid4().hex, on_lease_over="take_over"), partial(milliseconds, handler)).value


def report(name: str, baseline: str, pairs: list[list[float]]) -> None:
    ours, theirs = (statistics.median(times) for times in zip(*pairs, strict=True))
    print(f"{name} {ours:.2f} ms, {baseline} {theirs:.2f} ms, ratio {ours / theirs:.2f}")


checkout = Resumable("checkout", place_order)
with subprocess.Popen(POSTGRES, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as postgres:
    assert postgres.stdout is not None
    url = postgres.stdout.readline().strip()
    with start_claimlock() as server, Claimlock(server.endpoint) as client, psycopg.connect(url, autocommit=True) as db:
        db.execute(TABLES)
        pairs = [
            [
                client.idempotent(Request(uuid4().hex, on_lease_over="take_over"), partial(timed, db, work)).value
                for work in (once, hand_written)
            ]
            for _ in range(TRANSACTIONS)
        ]
        report("once", "hand-written", pairs)
        handlers: list[Callable[[Claim], object]] = [lambda claim: checkout.run(claim, db, None), place_order]
        for name, measure in {"request": request_time, "handler only": handler_time}.items():
            report(f"{name}: resumable", "bare steps", [list(map(measure, handlers)) for _ in range(TRANSACTIONS // 3)])
