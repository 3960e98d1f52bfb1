"""Kills workers at random, and counts the duplicates and the charges without an order."""

import os
import random
import subprocess
import sys
import time
from pathlib import Path

import psycopg

from claimlock.testing import find_binary, start_claimlock

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))
from support.postgres import postgres  # noqa: E402

ORDERS = 60
TABLES = f"""
CREATE TABLE queue AS SELECT 'order-' || generate_series(1, {ORDERS}) AS key;
CREATE TABLE charges (key text, reference text, id serial);
CREATE TABLE orders (key text, charge int, id serial);
"""
# What an operator does once the worker is gone and the bank has confirmed that it has no such charge.
RESOLVE = """
SELECT claimlock_resolve(id, tries, NULL) FROM claimlock_pending
WHERE age > interval '3 s' AND id NOT IN (SELECT reference FROM charges)
"""
COUNTS = """
SELECT (SELECT count(*) - count(DISTINCT key) FROM charges), (SELECT count(*) - count(DISTINCT key) FROM orders),
  count(DISTINCT key) FILTER (WHERE key NOT IN (SELECT key FROM orders)), count(DISTINCT key)
FROM charges
"""


def run(title, mode, retry):
    """Returns the numbers of duplicates and of charges without an order."""
    with postgres() as url, start_claimlock() as server, psycopg.connect(url, autocommit=True) as db:
        db.execute(subprocess.check_output([find_binary(), "schema"], text=True) + TABLES)
        command = [sys.executable, HERE / "worker.py", url, mode, retry]
        environment = os.environ | {"CLAIMLOCK_ENDPOINT": server.endpoint}
        kills = resolved = 0
        while db.execute("SELECT FROM queue UNION ALL SELECT FROM claimlock_unfinished").rowcount:
            with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as worker:
                worker.stdout.readline()
                time.sleep(random.uniform(0.1, 0.7))
                worker.kill()
            assert worker.returncode <= 0, "the worker failed"
            kills += worker.returncode < 0
            resolved += db.execute(RESOLVE).rowcount
        [(charges, orders, lost, charged)] = db.execute(COUNTS)
    assert charged == ORDERS or (charged and retry == "no-retry"), "orders were not charged"
    print(f"{title}: {ORDERS} orders, {kills} workers killed, {resolved} calls resolved by an operator")
    print(f"  {charges} duplicate charges, {orders} duplicate orders, {lost} charges without an order")
    return charges + orders, lost


duplicates, lost = run("an idempotency key only, with retries", "plain", "retry")
assert duplicates > 0 == lost
assert run("steps, with retries", "steps", "retry") == (0, 0)
duplicates, lost = run("steps, and nobody retries", "steps", "no-retry")
assert duplicates == 0 < lost
assert run("a resumable function, and nobody retries", "resumable", "no-retry") == (0, 0)
print("as it should be")
