"""Measures how the size of its tables affects each version of the application schema.

clients/python/.venv/bin/python benches/once/tables.py
"""

import json
import runpy
import statistics
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from uuid import uuid4

import psycopg

EFFECTS = Path(__file__).parents[2] / "tests/effects"
SUPPORT = runpy.run_path(str(EFFECTS / "database.py"))
SCHEMAS = {1: SUPPORT["SCHEMA_1"], 2: SUPPORT["SCHEMA"]}
QUERIES = {
    "pending": "SELECT * FROM claimlock_pending WHERE age > interval '15 minutes'",
    "sweep": "SELECT claimlock_sweep(batch => 1000)",
}
CALLERS, STEPS_EACH = 10, 20


def reset(db: psycopg.Connection, rows: int) -> None:
    db.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    db.execute(SCHEMAS[1])
    db.execute(SUPPORT["HISTORY"], [rows // 2])
    db.execute("VACUUM ANALYZE")


def milliseconds(db: psycopg.Connection, statement: str) -> float:
    start = time.perf_counter()
    db.execute(statement)
    return (time.perf_counter() - start) * 1000


def conflicts(url: str, caller: int) -> int:
    """Runs steps that take 20 ms under SERIALIZABLE."""
    count = 0
    with psycopg.connect(url, autocommit=True, options="-c default_transaction_isolation=serializable") as db:
        for _ in range(STEPS_EACH):
            names = dict.fromkeys(["claim", "id", "scope", "key", "name", "request", "attempt"], uuid4().hex * 2)
            step = json.dumps({**names, "version": 1, "lease_ms": 30_000})
            try:
                with db.transaction():
                    db.execute("SELECT claimlock_begin(%s)", [step])
                    time.sleep(0.02)
                    db.execute("SELECT claimlock_finish(%s, '1', '')", [step])
            except psycopg.errors.SerializationFailure:
                count += 1
    return count


POSTGRES = [str(EFFECTS / "postgres.sh"), "--autovacuum=off"]
with subprocess.Popen(POSTGRES, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as postgres:
    assert postgres.stdout is not None
    url = postgres.stdout.readline().strip()
    with psycopg.connect(url, autocommit=True) as db, ThreadPoolExecutor(CALLERS) as threads:
        for rows in (100_000, 1_000_000):
            reset(db, rows)
            for version, schema in SCHEMAS.items():
                times = {"apply": milliseconds(db, schema)}
                for name, query in QUERIES.items():
                    times[name] = statistics.median(milliseconds(db, query) for _ in range(9))
                print(f"{rows} rows, schema {version}:", *(f"{name} {ms:.2f} ms" for name, ms in times.items()))
        for functions in (5_000, 50_000):
            reset(db, 20)
            db.execute(SCHEMAS[2])
            db.execute(SUPPORT["DUE"], [functions])
            take = statistics.median(milliseconds(db, "SELECT claimlock_take('checkout')") for _ in range(999))
            print(f"{functions} functions due: take {take:.2f} ms")
        for rows in (20, 2_000):
            for version, schema in SCHEMAS.items():
                reset(db, rows)
                db.execute(schema)
                failed = sum(threads.map(partial(conflicts, url), range(CALLERS)))
                print(f"{rows} rows, schema {version}: {failed} of {CALLERS * STEPS_EACH} steps get 40001")
