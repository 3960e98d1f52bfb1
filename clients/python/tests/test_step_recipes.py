"""Runs the recipes of docs/steps.md against a mock provider and the real migration tools."""

from __future__ import annotations

import json
import re
import socket
import struct
import subprocess
import sys
import threading
from contextlib import suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, unquote
from uuid import uuid4

import pytest

pytest.importorskip("psycopg")

import httpx
import psycopg
import stripe
import tenacity
from alembic import command
from alembic.config import Config
from psycopg_pool import ConnectionPool

from claimlock import NOT_FOUND, CallPending, NoEffect, Request, UsageError

from .shared.harness import free_port

BLOCKS = {
    section.partition("\n")[0]: re.findall(r"```python\n(.*?)```", section, re.DOTALL)
    for section in re.split(r"\n###? ", (Path(__file__).parents[1] / "docs/steps.md").read_text())
}


class Provider(BaseHTTPRequestHandler):
    """Serves both recipes. It ignores idempotency keys, so that a repeated request shows as a second charge."""

    protocol_version = "HTTP/1.1"
    is_reused = False

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        reference = json.loads(body)["reference"] if body[0] == "{" else dict(parse_qsl(body))["metadata[reference]"]
        fault, self.server.fault = self.server.fault, None
        status = "requires_payment_method" if fault == "decline" else "succeeded"
        charge = {"id": uuid4().hex, "object": "payment_intent", "status": status, "reference": reference}
        self.server.charges.append(charge)
        self.server.was_reused = self.is_reused
        if fault in ("reset", "reset when reused"):
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.connection.close()
            self.close_connection = True
        elif fault == "redirect":
            self.reply(307, {}, Location=f"http://127.0.0.1:{free_port()}/")
        elif fault == "decline":
            self.reply(402, {**charge, "error": {"type": "card_error", "payment_intent": charge}})
        else:
            self.reply(200, charge)

    def do_GET(self):
        found = [each for each in self.server.charges if each["reference"] in unquote(self.path)]
        if "search" in self.path:
            self.reply(200, {"object": "search_result", "data": found})
        else:
            self.reply(*((200, found[0]) if found else (404, {})))

    def reply(self, status, value, **headers):
        body, self.is_reused = json.dumps(value).encode(), True
        self.send_response(status)
        for header in {"Content-Length": len(body), **headers}.items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class Server(ThreadingHTTPServer):
    """Refuses connections until it is started."""

    fault = thread = None

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Provider, bind_and_activate=False)
        self.server_bind()
        self.url, self.charges = f"http://127.0.0.1:{self.server_port}", []

    def start(self):
        self.server_activate()
        self.thread = threading.Thread(target=self.serve_forever, args=[0.01], daemon=True)
        self.thread.start()

    def shutdown_request(self, request):
        # The default sends FIN first, which would turn a reset into an orderly close.
        request.close()


@pytest.fixture
def provider(monkeypatch):
    with Server() as server:
        monkeypatch.setenv("no_proxy", "*")
        monkeypatch.setattr(stripe, "enable_telemetry", False)
        monkeypatch.setattr(stripe, "StripeClient", partial(stripe.StripeClient, base_addresses={"api": server.url}))
        yield server
        if server.thread:
            server.shutdown()


@pytest.fixture(scope="module")
def calls(postgres):
    with ConnectionPool(postgres, min_size=1) as pool:
        yield pool


@pytest.fixture
def recipes(provider, calls):
    """The names that the page defines, with each recipe's ``charge`` under its heading."""
    names = {"calls": calls, "PROVIDER_URL": provider.url, "STRIPE_API_KEY": "sk_test_mock"}
    for heading, arguments in (("requests", {}), ("Stripe", {"customer": "cus_1", "payment_method": "pm_1"})):
        exec(*BLOCKS[heading], names)
        names[f"with {heading}"] = partial(names["charge"], cents=100, **arguments)

    def with_httpx(claim):
        def run(reference):
            try:
                found = httpx.post(provider.url, json={"reference": reference}).json()
            except (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout) as error:
                raise NoEffect from error
            return {"id": found["id"], "status": found["status"]}

        def recover(reference):
            found = httpx.get(f"{provider.url}/{reference}").json()
            return {"id": found["id"], "status": found["status"]}

        return claim.call_once(calls, "charge", run=run, recover=recover)

    names["with httpx"] = with_httpx
    with names["http"]:
        yield names


FAULTS = {
    None: None,
    "decline": None,
    "refuse": NoEffect,
    "reset": CallPending,
    "reset when reused": CallPending,
    "redirect": CallPending,
}


@pytest.mark.parametrize(
    ("client", "fault"),
    [(client, fault) for client in ("requests", "Stripe") for fault in FAULTS]
    + [("httpx", fault) for fault in ("refuse", "reset", "redirect")],
)
def test_one_charge(claimlock_client, provider, recipes, name, client, fault):
    charge = partial(claimlock_client.idempotent, Request(name, operation="charge"), recipes[f"with {client}"])
    provider.fault = fault
    if fault != "refuse":
        provider.start()
    if fault == "reset when reused":
        recipes["payments"].search({"query": ""}) if client == "Stripe" else recipes["http"].get(provider.url)
    if FAULTS[fault]:
        with pytest.raises(FAULTS[fault]):
            charge()
    if fault == "refuse":
        provider.start()
    result = charge().value
    assert [{"id": each["id"], "status": each["status"]} for each in provider.charges] == [result]
    assert provider.was_reused == (fault == "reset when reused")


@pytest.mark.parametrize("client", ["requests", "Stripe"])
@pytest.mark.parametrize("mistake", ["reset", "redirect"])
def test_control(claimlock_client, provider, recipes, name, client, mistake):
    """Trusting any connection error, or following redirects, charges twice."""
    if mistake == "reset":
        recipes["never_connected"] = lambda error: True
    else:
        recipes["http"].max_redirects = 30
    provider.fault = mistake
    provider.start()
    for _ in range(2):
        with suppress(NoEffect):
            claimlock_client.idempotent(Request(name, operation="charge"), recipes[f"with {client}"])
    assert len(provider.charges) == 2


@pytest.mark.parametrize("kind", ["PaymentIntent", "str"])
def test_unstorable_result(claimlock_client, provider, recipes, calls, name, kind):
    provider.start()

    def attempt(convert):
        def run(reference):
            return convert(recipes["payments"].create({"metadata": {"reference": reference}}))

        def recover(reference):
            return convert(recipes["payments"].search({"query": reference}).data[0])

        def work(claim):
            return claim.call_once(calls, "charge", run=run, recover=recover)

        return claimlock_client.idempotent(Request(name, operation="charge"), work).value

    for _ in ("run", "recover"):
        with pytest.raises(UsageError, match=f"has happened.*{kind}") as raised:
            attempt(lambda intent: intent if kind == "PaymentIntent" else "x" * 70_000)
        assert provider.charges[0]["reference"] in str(raised.value)
    assert [attempt(lambda intent: intent.id)] == [each["id"] for each in provider.charges]


@pytest.mark.parametrize("around", ["once", "both steps"])
def test_retry_wrapper(claimlock_client, calls, name, around):
    retry = tenacity.retry(retry=tenacity.retry_if_exception_type(psycopg.errors.DeadlockDetected))
    charges, deadlocks = [], [psycopg.errors.DeadlockDetected()]

    def insert(tx):
        if deadlocks:
            raise deadlocks.pop()
        return 7

    def order(claim):
        with calls.connection() as tx:
            return claim.once(tx, "order", insert)

    def checkout(claim, order=order):
        claim.call_once(calls, "charge", run=charges.append, recover=lambda _: NOT_FOUND)
        return order(claim)

    with claimlock_client.begin(Request(name)).claim as claim:
        if around == "once":
            assert checkout(claim, retry(order)) == 7
        else:
            with pytest.raises(UsageError, match="try number"):
                retry(checkout)(claim)
    assert len(charges) == 1


@pytest.fixture
def empty(postgres, schema, tmp_path):
    """The URL of a database without the schema, which is saved in ``migrations``."""
    database = f"test_{uuid4().hex}"
    with psycopg.connect(postgres, autocommit=True) as db:
        db.execute(f"CREATE DATABASE {database}")
    (tmp_path / "migrations").mkdir()
    (tmp_path / "migrations/claimlock.sql").write_text(schema)
    return f"{postgres.rpartition('/')[0]}/{database}"


@pytest.mark.parametrize("dialect", ["psycopg", "psycopg2"])
def test_alembic(empty, tmp_path, dialect):
    upgrade, include_name = BLOCKS["Alembic"]
    config = Config(str(tmp_path / "alembic.ini"))
    command.init(config, str(tmp_path / "alembic"))
    config = Config(str(tmp_path / "alembic.ini"))
    config.set_main_option("sqlalchemy.url", empty.replace("postgresql", f"postgresql+{dialect}"))
    config.set_main_option("version_locations", str(tmp_path / "migrations"))
    (tmp_path / "migrations/first.py").write_text(f"revision, down_revision = 'first', None\n{upgrade}")
    env = tmp_path / "alembic/env.py"
    stock = env.read_text().replace("fileConfig(config.config_file_name)", "pass")
    stock = stock.replace("target_metadata = None", "import sqlalchemy\ntarget_metadata = sqlalchemy.MetaData()")
    env.write_text(stock)
    command.upgrade(config, "head")

    def autogenerate():
        revision = Path(command.revision(config, autogenerate=True).path)
        text = revision.read_text()
        revision.unlink()
        return text

    assert "drop_table('claimlock_effects')" in autogenerate()
    env.write_text(include_name + stock.replace("context.configure(", "context.configure(include_name=include_name,"))
    assert "claimlock" not in autogenerate()


def test_django_migration(empty, tmp_path):
    options = psycopg.conninfo.conninfo_to_dict(empty)
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
    (tmp_path / "migrations/__init__.py").touch()
    (tmp_path / "migrations/0001_claimlock.py").write_text(*BLOCKS["Django"])
    settings = {
        "DATABASES": {"default": database},
        "INSTALLED_APPS": ["shop"],
        "MIGRATION_MODULES": {"shop": "migrations"},
    }
    (tmp_path / "shop.py").write_text(f"globals().update({settings})")
    for arguments in (["migrate"], ["makemigrations", "--check"]):
        subprocess.run([sys.executable, "-m", "django", *arguments, "--settings=shop"], cwd=tmp_path, check=True)
    with psycopg.connect(empty) as db:
        assert db.execute("SELECT FROM claimlock_pending").rowcount == 0
