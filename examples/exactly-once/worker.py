"""Charges and records each queued order: python3 worker.py DATABASE_URL plain|steps|resumable retry|no-retry"""

import logging
import sys
import time
from contextlib import suppress

import psycopg
from psycopg_pool import ConnectionPool

from claimlock import NOT_FOUND, Claim, Claimlock, InFlight, LeaseLost, Request, Resumable, Steps


class Bank:
    """A slow provider without idempotency keys. Its charges are outside the shop's transactions."""

    def __init__(self, url: str) -> None:
        self._db = psycopg.connect(url, autocommit=True)

    def charge(self, key: str, reference: str = "") -> int:
        [(charge,)] = self._db.execute("INSERT INTO charges VALUES (%s, %s) RETURNING id", [key, reference])
        time.sleep(0.05)
        return int(charge)

    def find(self, reference: str) -> int | None:
        row = self._db.execute("SELECT id FROM charges WHERE reference = %s", [reference]).fetchone()
        return row[0] if row else None


def insert_order(tx: psycopg.Connection, key: str, charge: int) -> int:
    [(order,)] = tx.execute("INSERT INTO orders VALUES (%s, %s) RETURNING id", [key, charge])
    return int(order)


def receipt(order: int) -> str:
    time.sleep(0.05)
    return f"order {order}"


def with_steps(steps: Claim | Steps) -> str:
    charge = steps.call_once(
        calls,
        "charge",
        run=lambda reference: bank.charge(steps.key, reference),
        recover=lambda reference: bank.find(reference) or NOT_FOUND,
    )
    with db.transaction():
        order = steps.once(db, "order", lambda tx: insert_order(tx, steps.key, charge), idle_timeout=60)
    return receipt(order)


def without_steps(claim: Claim) -> str:
    return receipt(insert_order(db, claim.key, bank.charge(claim.key)))


# The delay is short so that the demo is too.
checkout: Resumable[None, str] = Resumable("checkout", lambda steps, _input: with_steps(steps), delay=0.5, strict=True)


def resumable(claim: Claim) -> str:
    return checkout.run(claim, calls, None)


# The demo expects pending calls, and counts them itself.
logging.getLogger("claimlock").setLevel(logging.ERROR)
url, mode, retry = sys.argv[1:]
handler = {"plain": without_steps, "steps": with_steps, "resumable": resumable}[mode]
bank = Bank(url)
# call_once gets a small pool of its own. The client closes first, because it may still have writes to finish.
calls = ConnectionPool(url, min_size=1, kwargs={"autocommit": True}, open=False)
with calls, Claimlock() as client, psycopg.connect(url, autocommit=True) as db:
    print("ready", flush=True)
    checkout.resume(calls)
    while row := db.execute("SELECT key FROM queue ORDER BY random() LIMIT 1").fetchone():
        # Otherwise the order stays queued until it has succeeded.
        if retry == "no-retry":
            db.execute("DELETE FROM queue WHERE key = %s", row)
        with suppress(InFlight, LeaseLost):
            client.idempotent(Request(row[0], lease=1, on_lease_over="take_over"), handler)
            db.execute("DELETE FROM queue WHERE key = %s", row)
