"""Every entry point of each client refuses an older application schema before any effect, and names the remedy."""

import json
from pathlib import Path

import pytest
from database import ORDERS, SCHEMA, SCHEMA_1, SCHEMA_2, SCHEMA_3, Connection, Postgres
from shop import HTTP, SERVICES, Shop, Worker
from support import until

from claimlock._native import step_reference

REMEDY = "`claimlock schema`"
OLDER = {1: SCHEMA_1, 2: SCHEMA_2, 3: SCHEMA_3}
REQUESTS = {
    "once": {"steps": "once:order"},
    "call_once": {"steps": "call:charge"},
    "run": {"steps": "send:started,call:charge", "runs": 1},
    "fence": {"steps": "fence:stock"},
}


def leave_due(db: Connection, key: str) -> None:
    """Leaves a due function as a client of schema 2 stored it. Its steps carry that version when they are resumed."""
    name, stock = (step_reference(bytes.fromhex(key), each) for each in ("resumable:checkout", "stock"))
    function = {"version": 2, "claim": key, "request": "r", "scope": "", "key": key, "attempt": "a", "lease_ms": 2000}
    function |= {"id": name, "name": "resumable:checkout", "function": "checkout", "delay_ms": 50, "give_up_ms": 10**9}
    db.call("open", function, json.dumps({"steps": "send:started,once:stock,mail:receipt"}))
    db.once(function | {"id": stock, "name": "stock", "resumable": name, "done": []}, '{"order": 1}')
    db.execute("UPDATE claimlock_resumables SET due_at = now()")


def contents(db: Connection) -> dict[str, list[object]]:
    tables = db.value("SELECT array_agg(tablename::text) FROM pg_tables WHERE schemaname = 'public'")
    return {table: db.execute(f"TABLE {table}").fetchall() for table in tables}


def assert_requests_refused(worker: Worker, log: Path, key: str) -> None:
    """A framework reports a handler's error either in the response or in its log."""
    for name, request in [*REQUESTS.items(), ("resume", None)]:
        start = len(log.read_text())
        reply = worker.post(f"{name}-{key}", **request) if request else HTTP.post(worker.url + "/resume")
        assert reply.status_code == 500, f"{name}: {reply.text}"
        until(lambda reply=reply, start=start: reply.text + log.read_text()[start:], lambda text: REMEDY in text)


@pytest.mark.parametrize("language", SERVICES)
@pytest.mark.parametrize("version", OLDER)
def test_refused(shop: Shop, postgres: Postgres, language: str, version: int, key: str, tmp_path: Path) -> None:
    url = postgres.create_database(OLDER[version], ORDERS)
    worker_log, resumer_log = tmp_path / "worker", tmp_path / "resumer"
    with Connection.connect(url, autocommit=True) as db, worker_log.open("w") as log, resumer_log.open("w") as other:
        if version > 1:
            leave_due(db, key)
        before = contents(db)
        worker = shop.start_worker(language, log=log, DATABASE_URL=url)
        resumer = shop.start_worker(language, log=other, DATABASE_URL=url, RESUME_DELAY_MS="50", STOP_TIMEOUT_MS="1000")
        assert worker.retry("warm-up", "send:claimed").status_code == 201

        assert_requests_refused(worker, worker_log, key)
        until(resumer_log.read_text, lambda text: REMEDY in text)
        assert contents(db) == before
        visits = {name: shop.provider.visits[f"{name}-{key}"] for name in REQUESTS}
        assert visits == {"once": [], "call_once": [], "run": [], "fence": ["locked"]}
        assert shop.provider.visits[key] == []

        # The remedy works without a restart.
        db.execute(SCHEMA)
        for name, request in REQUESTS.items():
            assert worker.retry(f"{name}-{key}", **request).status_code == 201, name
        until(lambda: db.value("SELECT count(*) FROM claimlock_unfinished") == 0)
        assert len(shop.provider.mails[key]) == (version > 1)
    worker.kill()
    resumer.kill()
