"""Measures how a resumable function's cost grows with its steps and its table, and how fast a resumer clears a backlog.

CLAIMLOCK_BIN=target/release/claimlock clients/python/.venv/bin/python benches/once/functions.py [FUNCTIONS]
"""

import json
import runpy
import statistics
import sys
import time
from pathlib import Path
from typing import Any
from uuid import uuid4

import psycopg
from psycopg_pool import ConnectionPool

from claimlock import Resumable, Resumer, Steps
from claimlock._native import step_reference

SUPPORT = runpy.run_path(str(Path(__file__).parents[2] / "tests/system/effects/database.py"))
FUNCTIONS = int(sys.argv[1]) if sys.argv[1:] else 5000
CALL_SECONDS = 0.3
COMMITTED_STEP = """
INSERT INTO claimlock_effects (claim, id, scope, key, name, request, result, tries, started_by, used_by, resumable)
VALUES (%(claim)s, %(id)s, '', %(key)s, %(name)s, '', '1', 0, %(attempt)s, %(attempt)s, %(resumable)s)
"""


class Run:
    """Sends one run's statements, so that no client's cost is included."""

    def __init__(self, db: Any) -> None:
        claim = uuid4().hex
        self._db, self._done = db, list[str]()
        self._function = {"claim": claim, "key": claim, "scope": "", "request": "", "attempt": claim, "version": 2}
        self._function |= {"id": self._reference("resumable:f"), "name": "resumable:f", "function": "f"}
        self._function |= {"lease_ms": 30_000, "delay_ms": 60_000, "give_up_ms": 10**9}
        db.call("open", self._function, "null")

    def _reference(self, name: str) -> str:
        return step_reference(bytes.fromhex(str(self._function["claim"])), name)

    def step(self, name: str) -> dict[str, Any]:
        own = {"id": self._reference(name), "name": name, "resumable": self._function["id"], "done": [*self._done]}
        self._done.append(name)
        return self._function | own

    def skip_to(self, position: int) -> None:
        """Writes the earlier steps' rows directly, which is faster than running them."""
        while len(self._done) < position - 1:
            self._db.execute(COMMITTED_STEP, self.step(uuid4().hex[:8]))
        self._db.execute("UPDATE claimlock_resumables SET steps = %s WHERE id = %s", [self._done, self._function["id"]])

    def checkout(self) -> None:
        charge = self.step("charge")
        for function, *parameters in (("intend", "0"), ("confirm", "1"), ("record", "1", "1", "")):
            self._db.call(function, charge, *parameters)
        self._db.once(self.step("order"))
        self._db.call("close", self._function | {"done": self._done}, "1", "")


def connect() -> Any:
    # Only ANALYZE would replace the plans that a session has cached.
    url = postgres.create_database(SUPPORT["SCHEMA"], "ALTER TABLE claimlock_effects SET (autovacuum_enabled = off)")
    return SUPPORT["Connection"].connect(url, autocommit=True)


def cpu_ms(db: psycopg.Connection) -> float:
    return int(Path(f"/proc/{db.info.backend_pid}/schedstat").read_text().split()[0]) / 1e6


def step_costs(db: Any) -> str:
    """Each figure is the median of the nine steps around that position."""
    for _ in range(20):
        Run(db).checkout()
    run, medians = Run(db), []
    for position in (10, 100, 1000):
        run.skip_to(position - 4)
        costs = []
        for _ in range(9):
            step, before = run.step(uuid4().hex[:8]), cpu_ms(db)
            db.once(step)
            costs.append(cpu_ms(db) - before)
        medians.append(statistics.median(costs))
    tenth, *later = medians
    ratios = " and ".join(f"{cost / tenth:.1f}" for cost in later)
    return f"the 10th step takes {tenth:.2f} ms, and the 100th and the 1,000th take {ratios} times that"


def checkout_cost(db: Any) -> float:
    before = cpu_ms(db)
    for _ in range(100):
        Run(db).checkout()
    return (cpu_ms(db) - before) / 100


def cached_plans(db: Any) -> str:
    db.execute(SUPPORT["HISTORY"], [30])
    db.execute("VACUUM ANALYZE")
    for _ in range(20):
        Run(db).checkout()
    small = checkout_cost(db)
    db.execute(SUPPORT["HISTORY"].replace("n::text::bytea", "(-n)::text::bytea"), [10_000])
    return f"a checkout takes {small:.2f} ms at first, and {checkout_cost(db) / small:.2f} times that at 20,000 rows"


def backlog(db: Any) -> str:
    def call(reference: str) -> str:
        time.sleep(CALL_SECONDS)
        return reference

    def function(steps: Steps, _input: None) -> str:
        return steps.call_once(calls, "charge", run=str, recover=call)

    for run in (Run(db) for _ in range(FUNCTIONS)):
        db.call("intend", run.step("charge"), "0")
    db.execute("UPDATE claimlock_resumables SET due_at = now()")
    checkout = Resumable("f", function)
    with ConnectionPool(db.info.dsn, min_size=4, kwargs={"autocommit": True}) as calls:
        start = time.perf_counter()
        finished = checkout.resume(calls, limit=20).finished
        serial = (time.perf_counter() - start) / finished
        start = time.perf_counter()
        with Resumer(calls, [checkout]):
            while db.value("SELECT EXISTS (SELECT FROM claimlock_resumables)"):
                time.sleep(0.5)
        each = (time.perf_counter() - start) / (FUNCTIONS - finished)
    # A loop calls resume, which runs 100 functions, and then pauses for a minute.
    minutes = {"resumer": each, "resume without pauses": serial, "resume every minute": serial + 60 / 100}
    return json.dumps({name: round(seconds * FUNCTIONS / 60, 1) for name, seconds in minutes.items()})


with SUPPORT["Postgres"]() as postgres:
    for measure in (step_costs, cached_plans):
        with connect() as db:
            print(f"PostgreSQL CPU: {measure(db)}", flush=True)
    with connect() as db:
        print(f"minutes for {FUNCTIONS} functions that are due: {backlog(db)}")
