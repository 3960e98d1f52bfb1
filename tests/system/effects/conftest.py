import tempfile
from contextlib import ExitStack
from pathlib import Path
from uuid import uuid4

import psycopg
import pytest
from database import Connection, Postgres
from runs import HOUR, Run
from shop import Shop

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
def postgres():
    with Postgres() as postgres:
        yield postgres


@pytest.fixture(scope="session")
def database_url(postgres):
    with psycopg.connect(postgres.url) as db:
        db.execute(SETUP)
    return postgres.url


@pytest.fixture(scope="module")
def shop(database_url):
    # Pytest's directories are too long for a Unix socket.
    with tempfile.TemporaryDirectory() as directory, Shop() as shop:
        shop.start(database_url, Path(directory))
        yield shop


@pytest.fixture
def key():
    return uuid4().hex


@pytest.fixture
def step(key):
    """Each call describes a new attempt."""

    def step(name="a", **changes):
        names = {"claim": key, "id": key + name, "scope": "", "key": key, "name": name, "attempt": uuid4().hex}
        return names | {"version": 1, "request": "r", "lease_ms": 40_000, "retention_ms": 86_400_000} | changes

    return step


@pytest.fixture
def create(postgres):
    """Creates a database from scripts, and connects to it."""
    with ExitStack() as stack:
        yield lambda *scripts: stack.enter_context(
            Connection.connect(postgres.create_database(*scripts), autocommit=True)
        )


@pytest.fixture
def start(request, step):
    """Opens a resumable function, by default in the module's `db`."""

    def start(db=None, input="{}", **changes):
        db = db or request.getfixturevalue("db")
        own = step("resumable:f", function="f", version=2, delay_ms=HOUR, give_up_ms=72 * HOUR) | changes
        run = Run(db, own)
        run.reply = db.call("open", own, input)
        return run

    return start
