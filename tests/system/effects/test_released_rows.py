"""Today's clients continue the rows that the clients of 0.4.0 wrote, before and after the upgrade of their schema."""

import gzip
import json
import os
import subprocess
import tempfile
from pathlib import Path

import pytest
from database import ORDERS, SCHEMA, SCHEMA_1
from shop import SERVICES, SOURCE, Shop
from support import ROOT

COMPAT = ROOT / "tests/compat"
FIXTURE = COMPAT / "v4/fixtures/steps.json.gz"
TABLES = ["claimlock_effects", "claimlock_fences", "orders"]
# How the provider responds to the first attempt, which leaves a step in each state.
STATES = {"finished": ("committed", 500), "pending": ("charged", 504), "unsent": ("sending", 412)}


@pytest.fixture
def shop(postgres):
    with tempfile.TemporaryDirectory() as directory, Shop() as shop:
        shop.start(postgres.create_database(SCHEMA_1, ORDERS), Path(directory))
        yield shop


def run_released_program(shop, language):
    # Rust has no typed results. Its program is a part of clients/conformance/tests/clients.rs.
    if language != "rust":
        variables = {"CLAIMLOCK_ENDPOINT": shop.server.endpoint, "DATABASE_URL": shop.database_url}
        subprocess.run([COMPAT / "run.sh", "4", language, SOURCE / "clients"], env=os.environ | variables, check=True)


def restore(shop):
    fixture = json.loads(gzip.decompress(FIXTURE.read_bytes()))
    for table in TABLES:
        shop.db.execute(f"TRUNCATE {table}")
        rows = json.dumps(fixture[table])
        shop.db.execute(f"INSERT INTO {table} SELECT * FROM json_populate_recordset(NULL::{table}, %s)", [rows])
    shop.db.execute("SELECT setval('orders_id_seq', max(id)) FROM orders")
    shop.provider.charges.clear()
    shop.provider.charges.update(fixture["charges"])


def continue_rows(shop, worker):
    for writer in SERVICES:
        for state in STATES:
            key = f"{writer}-{state}"
            earlier = shop.effects(key)
            reply = worker.retry(key)
            assert (reply.status_code, shop.counts(key)) == (201, (1, 1)), f"{key}: {reply.text}"
            assert "Idempotency-Replayed" not in reply.headers
            assert reply.json() == shop.effects(key)
            assert reply.json()[: len(earlier)] == earlier

        # One row for the lock, and a higher token in it, show that both versions fence each other.
        tokens = "SELECT token FROM claimlock_fences WHERE resource = %s"
        [before] = shop.column(tokens, writer)
        assert worker.retry(f"{writer}-next", f"fence:{writer}").status_code == 201
        [after] = shop.column(tokens, writer)
        assert after > before


@pytest.mark.parametrize("language", SERVICES)
def test_rows_are_continued(shop, language):
    worker = shop.start_worker(language)
    for schema in (SCHEMA_1, SCHEMA):
        restore(shop)
        shop.db.execute(schema)
        shop.lose_redis()
        continue_rows(shop, worker)
        run_released_program(shop, language)


@pytest.mark.skipif("RECORD" not in os.environ, reason="rewrites the fixture: make compat-fixtures")
def test_record(shop):
    for language in SERVICES:
        worker = shop.start_worker(language)
        for state, fault in STATES.items():
            key = f"{language}-{state}"
            shop.provider.fail(key, *fault)
            assert not worker.post(key).is_success
            assert (shop.is_pending(key), any(shop.counts(key))) == (state == "pending", state != "unsent")
        assert worker.post(f"{language}-fenced", f"fence:{language}").status_code == 201
        run_released_program(shop, language)

    # The programs write these steps again in each test.
    shop.db.execute("DELETE FROM claimlock_effects WHERE name LIKE 'new%'")
    # Tokens follow the clock. Earlier ones also suit a machine whose clock is behind this one.
    shop.db.execute("UPDATE claimlock_fences SET token = token / 2")
    fixture = {table: shop.column(f"SELECT to_json(row) FROM {table} AS row") for table in TABLES}
    FIXTURE.write_bytes(gzip.compress(json.dumps(fixture | {"charges": shop.provider.charges}, indent=1).encode()))
