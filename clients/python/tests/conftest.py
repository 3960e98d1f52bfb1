"""Tests use a real server: ``CLAIMLOCK_BIN``, or the binary built in this repository."""

import contextlib
import os
import signal
import subprocess
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from claimlock import Claim, Claimlock, Request, outcome
from claimlock.testing import find_binary

from .shared.harness import until

pytest_plugins = ["claimlock.testing.pytest_plugin", "pytester"]

_BUILT = Path(__file__).parents[3] / "target" / "debug" / "claimlock"
if "CLAIMLOCK_BIN" not in os.environ and _BUILT.exists():
    os.environ["CLAIMLOCK_BIN"] = str(_BUILT)

# Background jobs ignore SIGINT and children inherit that. A handler, in contrast, is reset to the default by exec.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture
def name() -> str:
    """A key or resource that no other test uses."""
    return f"test-{uuid.uuid4()}"


@pytest.fixture(scope="session")
def postgres() -> Iterator[str]:
    """The URL of a database with the application schema."""
    script = Path(__file__).parents[3] / "tests/system/effects/postgres.sh"
    with subprocess.Popen([script], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
        url = server.stdout.readline().strip()
        assert url, "PostgreSQL did not start"
        yield url


@pytest.fixture
def db(postgres: str) -> Iterator[Any]:
    with pytest.importorskip("psycopg").connect(postgres, autocommit=True) as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS orders (id serial, key text)")
        yield connection


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture(scope="session")
def schema() -> str:
    """The application schema."""
    return subprocess.check_output([find_binary(), "schema"], text=True)


def claimed(client: Claimlock, key: str, **options: Any) -> Claim:
    """Claims a key with the policy TAKE_OVER."""
    attempt = client.begin(Request(key, on_lease_over="take_over", **options))
    assert isinstance(attempt, outcome.Claimed)
    return attempt.claim


def never(*_: object) -> Any:
    pytest.fail("the work must not run")


@contextlib.contextmanager
def hurried(client: Claimlock, seconds: float = 0.3) -> Iterator[None]:
    """Shortens the call timeout for a block whose calls are expected to fail."""
    connection = client._core.connection().native
    connection.set_call_timeout(seconds)
    try:
        yield
    finally:
        connection.set_call_timeout(client.settings.call_timeout)


def eventually(is_so: Callable[[], object], within: float = 20.0) -> None:
    """Polls a condition. The default limit is below the default lease, so lease expiry cannot satisfy it."""
    until(is_so, within=within, interval=0.01)
