"""Runs the recipes of docs/steps.md against the shared table of provider replies, and the real migration tools."""

import re
import subprocess
import sys
from functools import partial
from pathlib import Path
from unittest.mock import Mock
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

BLOCKS = {
    section.partition("\n")[0]: re.findall(r"```python\n(.*?)```", section, re.DOTALL)
    for section in re.split(r"\n###? ", (Path(__file__).parents[1] / "docs/steps.md").read_text())
}
UPGRADE_NOTES = Path(__file__).parents[3] / "CHANGELOG.md"
PROVIDER = Path(__file__).parents[3] / "tests/system/effects/recipe_provider.py"


@pytest.fixture(scope="module")
def calls(postgres):
    with ConnectionPool(postgres, min_size=1) as pool:
        yield pool


@pytest.fixture
def page(calls, monkeypatch):
    """The names of the page's checkout, with the requests recipe."""
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.setattr(stripe, "enable_telemetry", False)

    def insert_order(tx, cart, charge):
        return tx.execute("INSERT INTO recipes.orders VALUES (%s)", [charge]).rowcount

    with calls.connection() as db:
        db.execute("CREATE SCHEMA IF NOT EXISTS recipes; CREATE TABLE IF NOT EXISTS recipes.orders (charge text)")
    names = {"calls": calls, "pool": calls, "insert_order": insert_order, "STRIPE_API_KEY": "sk_test_mock"}
    exec("".join(BLOCKS["A resumable checkout"] + BLOCKS["requests"]), names)
    with names["http"]:
        yield names


@pytest.fixture
def check_replies(claimlock_client, postgres, page, monkeypatch):
    """Runs the table, or one row of it, on the page's checkout, and returns the report."""
    stripe_client = stripe.StripeClient

    def attempt(provider, url, key, cents):
        page["PROVIDER_URL"] = url
        if provider == "stripe":
            monkeypatch.setattr(stripe, "StripeClient", partial(stripe_client, base_addresses={"api": url}))
            exec(*BLOCKS["Stripe"], page)
            page["charge"] = partial(page["charge"], customer="cus_1", payment_method="pm_1")
        with claimlock_client.begin(Request(key, on_lease_over="take_over")).claim as claim:
            try:
                return "ordered" if "order" in page["handler"](claim, 7, int(cents)) else "declined"
            except CallPending:
                return "pending"
            except NoEffect:
                return "no effect"
            finally:
                claim.abandon()

    def check(provider, *reply):
        database = f"{postgres}?options=-csearch_path%3Drecipes,public"
        command = [sys.executable, PROVIDER, "python", provider, database, *reply]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
            while (line := child.stdout.readline()).startswith("http"):
                print(attempt(provider, *line.split()), file=child.stdin, flush=True)
            return line + child.stdout.read()

    return check


def test_checkout_and_resumer(claimlock_client, calls, name):
    bank, insert = Mock(**{"charge.return_value": {"id": 1, "paid": True}}), Mock(return_value=7)
    page = {"calls": calls, "pool": calls, "bank": bank, "insert_order": insert}
    exec("".join(BLOCKS["A resumable checkout"] + BLOCKS["Run the resumer"]), page)
    page["resumer"].stop()
    with pytest.raises(UsageError, match="fail_open"):
        page["handler"](None, 1, 100)
    for _ in range(2):
        with claimlock_client.begin(Request(name, on_lease_over="take_over")).claim as claim:
            assert page["handler"](claim, 1, 100) == {"order": 7}
    assert (bank.charge.call_count, insert.call_count) == (1, 1)


@pytest.mark.parametrize("provider", ["bank", "stripe"])
def test_replies(check_replies, provider):
    report = check_replies(provider)
    assert report == "ok\n", report


@pytest.mark.parametrize("provider", ["bank", "stripe"])
@pytest.mark.parametrize("reply", ["Reset", "Redirect to a closed port"])
def test_control(check_replies, page, provider, reply):
    """Trusting any connection error, or following redirects, charges twice."""
    if reply == "Reset":
        page["never_connected"] = lambda error: True
    else:
        page["http"].max_redirects = 30
    assert "2 charges" in check_replies(provider, reply)


@pytest.mark.parametrize("reply", ["Refused connection", "Reset", "Redirect to a closed port"])
def test_httpx(check_replies, page, reply):
    page["http"] = httpx
    page["requests"] = Mock(ConnectionError=(httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout))
    page["never_connected"] = lambda error: True
    assert check_replies("bank", reply) == "ok\n"


def test_upgrade_notes(page):
    exec(re.search(r"```python\n(def with_paid.*?)```", UPGRADE_NOTES.read_text(), re.DOTALL)[1], page)

    def is_paid(**members):
        return page["checked"](page["with_paid"]({"id": None, **members}))["paid"]

    assert is_paid(status="succeeded") is is_paid(paid=True) is True
    assert {is_paid(status=status) for status in ("requires_payment_method", "canceled", "declined")} == {False}
    for members in ({}, {"status": "processing"}, {"paid": None}):
        with pytest.raises((KeyError, RuntimeError, TypeError)):
            is_paid(**members)


@pytest.mark.parametrize("kind", ["PaymentIntent", "str"])
def test_unstorable_result(claimlock_client, calls, name, kind):
    intent, references = stripe.PaymentIntent.construct_from({"id": "pi_1"}, "sk_test_mock"), []

    def attempt(result):
        def run(reference):
            references.append(reference)
            return result

        def work(claim):
            return claim.call_once(calls, "charge", run=run, recover=lambda _: result)

        return claimlock_client.idempotent(Request(name, operation="charge", on_lease_over="take_over"), work).value

    for _ in ("run", "recover"):
        with pytest.raises(UsageError, match=f"has happened.*{kind}") as raised:
            attempt(intent if kind == "PaymentIntent" else "x" * 70_000)
        assert references[0] in str(raised.value)
    assert (attempt(intent.id), len(references)) == ("pi_1", 1)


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

    with claimlock_client.begin(Request(name, on_lease_over="take_over")).claim as claim:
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
