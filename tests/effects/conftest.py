import subprocess
import tempfile
from pathlib import Path
from uuid import uuid4

import psycopg
import pytest
from shop import ROOT, Shop

# A test holds an advisory lock to stop a handler between the commit of its intent and its lease check.
SETUP = """
CREATE TABLE orders (id serial PRIMARY KEY, key text NOT NULL);
CREATE INDEX ON orders (key);
ALTER FUNCTION claimlock_confirm RENAME TO real_confirm;
CREATE FUNCTION claimlock_confirm(step text, try text) RETURNS text LANGUAGE sql AS $$
  SELECT pg_advisory_xact_lock_shared(hashtext(step::json->>'key'));
  SELECT real_confirm(step, try);
$$;
"""


@pytest.fixture(scope="session")
def database_url():
    script = ROOT / "tests/effects/postgres.sh"
    with subprocess.Popen(script, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as postgres:
        url = postgres.stdout.readline().strip()
        assert url, "PostgreSQL did not start"
        with psycopg.connect(url) as db:
            db.execute(SETUP)
        yield url


@pytest.fixture(scope="module")
def shop(database_url):
    # Pytest's directories are too long for a Unix socket.
    with tempfile.TemporaryDirectory() as directory, Shop() as shop:
        shop.start(database_url, Path(directory))
        yield shop


@pytest.fixture
def key():
    return uuid4().hex
