"""Kills workers at random, and counts the duplicates with and without once and call_once."""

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


def duplicates(db, table):
    [(total, distinct)] = db.execute(f"SELECT count(*), count(DISTINCT key) FROM {table}")
    assert distinct == ORDERS, f"{table} were lost"
    return total - distinct


def run(mode):
    with postgres() as url, start_claimlock() as server, psycopg.connect(url, autocommit=True) as db:
        db.execute(subprocess.check_output([find_binary(), "schema"], text=True) + TABLES)
        command = [sys.executable, HERE / "worker.py", url, mode]
        environment = os.environ | {"CLAIMLOCK_ENDPOINT": server.endpoint}
        kills = resolved = 0
        while db.execute("SELECT FROM queue").rowcount:
            with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as worker:
                worker.stdout.readline()
                time.sleep(random.uniform(0.1, 0.7))
                worker.kill()
            assert worker.returncode <= 0, "the worker failed"
            kills += worker.returncode < 0
            resolved += db.execute(RESOLVE).rowcount
        charges, orders = duplicates(db, "charges"), duplicates(db, "orders")
    print(f"{mode} once and call_once: {ORDERS} orders, {kills} workers killed")
    print(f"  {charges} duplicate charges, {orders} duplicate orders, {resolved} calls resolved by an operator")
    return charges + orders


assert run("without") > 0
assert run("with") == 0
print("as it should be")
