"""Resumable functions on each driver, and the guide's recipes. The shared rules are tested in tests/system/effects."""

import asyncio
import inspect
import os
import re
import signal
import subprocess
import sys
import threading
import time
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import make_dataclass
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock, call, create_autospec

import pytest

pytest.importorskip("psycopg")

import django.db
import gunicorn.config
import psycopg
import pydantic
from celery import Celery
from psycopg_pool import ConnectionPool

from claimlock import AsyncResumer, CallPending, ClaimlockError, Request, Resumable, Resumed, Resumer, UsageError
from claimlock._core.effects import watchdog
from claimlock._core.effects.coroutines import block
from claimlock._core.util.deferred import resolve
from claimlock._values import results
from claimlock.resumable import AsyncSteps
from claimlock.testing import rehearse

from .shared.harness import until
from .test_step_drivers import INSERT, RESULT, app, entered, with_django  # noqa: F401
from .test_step_faults import POOLS, opened
from .test_step_recipes import BLOCKS

# ruff: noqa: F811
pytestmark = pytest.mark.anyio


def charge(steps, db, name="charge"):
    return steps.call_once(db, name, run=lambda _: "paid", recover=pytest.fail)


def make_due(db, name):
    db.execute("UPDATE claimlock_resumables SET due_at = '2000-01-01' WHERE name = %s", [name])


@pytest.fixture
def interrupted(claimlock_client, db, name):
    """Leaves two functions of this name due, each with a charge."""
    for key in "ab":
        with (
            claimlock_client.begin(Request(name + key, on_lease_over="take_over")).claim as claim,
            pytest.raises(CallPending),
        ):
            Resumable(name, lambda steps, _: charge(steps, db) / 0).run(claim, db, None)
    make_due(db, name)


async def test_driver_finishes_a_rolled_back_order(app, db, name):
    rollbacks = [TimeoutError(), None]

    async def function(steps, input):
        await resolve(charge(steps, app.pool))
        with suppress(TimeoutError):
            async with app.begin() as tx:
                order = await resolve(steps.once(tx, "order", app.work))
                if error := rollbacks.pop(0):
                    raise error
        return order, input

    checkout = Resumable(name, function if app.is_async else lambda *args: block(function(*args)))
    async with app.attempt() as claim:
        with pytest.raises(CallPending, match="is not committed"):
            await resolve(checkout.run(claim, app.pool, RESULT["note"]))
    make_due(db, name)
    assert await resolve(checkout.resume(app.pool)) == Resumed(finished=1, failed=0)
    async with app.attempt() as claim:
        assert await resolve(checkout.run(claim, app.pool, None)) == (RESULT, RESULT["note"])
    assert app.orders() == 1


@pytest.mark.parametrize("kind", ["atomic", "atomic with a second alias", "psycopg"])
async def test_run_inside_a_transaction(claimlock_client, postgres, db, name, kind, monkeypatch):
    """``ATOMIC_REQUESTS`` wraps the view in ``atomic()``."""
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "1")
    async with asynccontextmanager(with_django)(postgres) as (atomic, _, _):
        with claimlock_client.begin(Request(name, on_lease_over="take_over")).claim as claim:
            with pytest.raises((UsageError, CallPending), match=r"non_atomic.*TransactionTestCase|is not committed"):
                with psycopg.connect(postgres) if kind == "psycopg" else atomic() as tx:
                    checkout = Resumable(name, lambda steps, _: steps.once(tx, "order", lambda _: 1))
                    checkout.run(claim, db if "alias" in kind else tx, None)
    assert db.execute("SELECT FROM claimlock_effects WHERE key = %s", [name]).rowcount == 0


@pytest.mark.parametrize("message", ["while another was running", "returned while a step was running"])
async def test_parallel_steps(async_claimlock_client, postgres, name, message):
    started, released, tasks = asyncio.Event(), asyncio.Event(), []

    async def run(reference):
        started.set()
        return await released.wait()

    async def function(steps, _):
        tasks.append(asyncio.create_task(steps.call_once(db, "slow", run=run, recover=pytest.fail)))
        await started.wait()
        return "another" in message and await charge(steps, db)

    db = await psycopg.AsyncConnection.connect(postgres, autocommit=True)
    async with db, (await async_claimlock_client.begin(Request(name, on_lease_over="take_over"))).claim as claim:
        with pytest.raises(CallPending, match=message):
            await Resumable(name, function).run(claim, db, None)
        released.set()
        assert await tasks[0]


@pytest.mark.parametrize("options", [{"name": ""}, {"delay": 0}, {"give_up_after": -1}])
def test_bad_options(options):
    with pytest.raises(UsageError):
        Resumable(**{"name": "checkout", "function": charge} | options)


def test_one_shot_resumer_reports_its_withdrawal(interrupted, postgres, name):
    program = """
import claimlock, psycopg, sys
db = psycopg.connect(sys.argv[1], autocommit=True)
class Unreachable:
    is_pool = True
    def query_text(self, statement, parameters): raise ConnectionError
def function(steps, _):
    for name, source in ("charge", db), ("receipt", Unreachable()):
        steps.call_once(source, name, run=str, recover=repr)
print(claimlock.Resumable(sys.argv[2], function).resume(db, limit=1))
"""
    done = subprocess.run([sys.executable, "-c", program, postgres, name], capture_output=True, text=True, timeout=120)
    assert done.stdout == "Resumed(finished=0, failed=1)\n"
    assert "(the process exited); if it is still pending, run: SELECT claimlock_resolve_unsent(" in done.stderr


def test_celery_recipe(interrupted, db, name):
    app = Celery(set_as_current=False, changes={"task_always_eager": True})
    exec(*BLOCKS["Celery beat"], {"app": app, "calls": db, "checkout": Resumable(name, lambda s, _: charge(s, db))})
    [entry] = app.conf.beat_schedule.values()
    app.tasks[entry["task"]].delay()
    assert db.execute("SELECT FROM claimlock_unfinished WHERE name = %s", [name]).rowcount == 0


@pytest.mark.parametrize("kind", [*POOLS, "django"])
async def test_resumer_finishes_the_running_functions_at_shutdown(interrupted, postgres, db, name, kind, monkeypatch):
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "1")
    started, is_async = threading.Semaphore(0), kind.startswith("async")

    async def function(steps, _):
        started.release()
        await resolve((asyncio if is_async else time).sleep(0.3))
        return await resolve(charge(steps, django.db.connections["steps"] if kind == "django" else calls))

    async with opened(kind, postgres) as (calls, *_):
        if kind == "django":
            monkeypatch.setitem(django.db.connections.settings, "steps", calls.settings_dict)
        checkout = Resumable(name, function if is_async else lambda *args: block(function(*args)))
        exec(*BLOCKS["FastAPI" if is_async else "Run the resumer"], names := {"calls": calls, "checkout": checkout})
        async with names["lifespan"](None) if is_async else nullcontext():
            assert await asyncio.to_thread(lambda: all(started.acquire(timeout=60) for _ in "ab"))
        assert is_async or names["resumer"].stop()
    assert db.execute("SELECT FROM claimlock_unfinished WHERE name = %s", [name]).rowcount == 0


@pytest.mark.parametrize(
    "kind", [*POOLS, *(f"{kind} with a check" for kind in POOLS if "asyncpg" not in kind), "django"]
)
async def test_resumer_closes_a_dead_connection(interrupted, postgres, db, name, kind, monkeypatch, caplog):
    """It is the pool's only one. The control is the application's statement, which outlasts the limit."""
    monkeypatch.setattr(watchdog, "POLL_TIMEOUT", 1)
    monkeypatch.setattr(watchdog, "RUN_TIMEOUT", 1)
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "1")
    kind, _, has_check = kind.partition(" with ")
    is_async, stopped, sleep = kind.startswith("async"), [], f"SELECT pg_sleep(1.2), '{name}'"

    async def function(steps, _):
        source = django.db.connections["steps"] if kind == "django" else calls
        async with entered(source.cursor() if kind == "django" else hold()) as tx:
            await resolve(getattr(tx, "exec_driver_sql", tx.execute)(sleep))
            if not stopped:
                assert "has not answered" not in caplog.text
                stopped.append(db.execute("SELECT pid FROM pg_stat_activity WHERE query = %s", [sleep]).fetchone()[0])
                await resolve(getattr(tx, "commit", tuple)())
                if "asyncpg" in kind:  # Its pool would wait for the connection inside the application's block.
                    asyncio.get_running_loop().call_later(0.1, os.kill, stopped[0], signal.SIGSTOP)
                else:
                    os.kill(stopped[0], signal.SIGSTOP)
        await resolve((asyncio if is_async else time).sleep(0.2))
        return await resolve(charge(steps, source))

    def is_finished():
        make_due(db, name)
        return not db.execute("SELECT FROM claimlock_unfinished WHERE name = %s", [name]).rowcount

    async with opened(kind, postgres, check=bool(has_check)) as (calls, hold, _):
        if kind == "django":
            monkeypatch.setitem(django.db.connections.settings, "steps", calls.settings_dict)
        checkout = Resumable(name, function if is_async else lambda *args: block(function(*args)), delay=0.05)
        try:
            async with entered((AsyncResumer if is_async else Resumer)(calls, [checkout], concurrency=1)):
                await asyncio.to_thread(until, is_finished, within=30)
        finally:
            os.kill(stopped[0], signal.SIGCONT)
    assert caplog.text.count("has not answered for 1 s; closing it") == 1


@pytest.mark.parametrize("kind", ["async psycopg pool", "async asyncpg pool", "django"])
async def test_resume_keeps_a_live_connection(postgres, db, name, kind, monkeypatch, caplog):
    """The reply is late. A pool's event loop is blocked meanwhile, and Django's connection is the caller's own."""
    monkeypatch.setattr(watchdog, "POLL_TIMEOUT", 2)
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "1")
    async with opened(kind, postgres) as (calls, *_):
        db.execute("BEGIN; LOCK claimlock_resumables")
        threading.Timer(2.5, db.execute, ["COMMIT"]).start()
        asyncio.get_running_loop().call_later(1, time.sleep, 2)
        await resolve(Resumable(name, charge if kind == "django" else asyncio.sleep).resume(calls))
    assert "has not answered" not in caplog.text


def test_exit_waits_for_the_resumer_within_its_limit(interrupted, postgres, db, name):
    program = """
import atexit, claimlock, psycopg_pool, sys, threading, time
def refuse(*_): raise RuntimeError("can't start new thread")
pool, both = psycopg_pool.ConnectionPool(sys.argv[1], open=True), threading.Barrier(3)
def function(steps, _):
    both.wait()
    time.sleep(0.3 if steps.key.endswith("a") else 600)
    return steps.call_once(pool, "charge", run=str, recover=repr)
claimlock.Resumer(pool, [claimlock.Resumable(sys.argv[2], function)], stop_timeout=5).start()
atexit.register(setattr, threading.Thread, "start", refuse)
both.wait()
"""
    done = subprocess.run([sys.executable, "-c", program, postgres, name], capture_output=True, text=True, timeout=120)
    assert "has stopped waiting for 1 functions" in done.stderr
    assert db.execute("SELECT key FROM claimlock_unfinished WHERE name = %s", [name]).fetchall() == [(name + "b",)]


def test_gunicorn_hooks(monkeypatch):
    monkeypatch.setitem(sys.modules, "shop.checkout", shop := Mock())
    monkeypatch.setattr("claimlock.Resumer", resumer := Mock())
    exec(*BLOCKS["Django on Gunicorn"], hooks := {})
    gunicorn.config.validate_callable(1)(hooks["post_worker_init"])(worker := SimpleNamespace())
    for each in (worker, SimpleNamespace()):
        gunicorn.config.validate_callable(2)(hooks["worker_exit"])(None, each)
    assert resumer.mock_calls == call(django.db.connection, [shop.checkout]).start().stop().call_list()


def test_refused_resumer(db):
    executor = type("Executor", (), {"query_text": print})
    checkout, pool = Resumable("checkout", charge), type("Pool", (executor,), {"is_pool": True})()
    for message, use in {
        "Connection may be a single": lambda: Resumer(db, [checkout]),
        "is_pool = True": lambda: Resumer(executor(), [checkout]),
        "at least one": lambda: Resumer(pool, []),
        "its own name": lambda: Resumer(pool, [checkout, checkout]),
        "use AsyncResumer": lambda: AsyncResumer(pool, [checkout]),
        "concurrency": lambda: Resumer(pool, [checkout], concurrency=0),
    }.items():
        with pytest.raises(UsageError, match=message):
            use()


@pytest.mark.parametrize("form", ["discarded", "kept", "task", "awaited later"])
async def test_step_without_await(async_claimlock_client, postgres, name, form):
    sent, kept = [], []

    async def send(steps, name):
        async def run(_):
            return sent.append(name)

        return await steps.call_once(db, name, run=run, recover=pytest.fail)

    async def function(steps, _):
        await send(steps, "charge")
        kept.append(steps.call_once(db, "order", run=str, recover=repr))
        if form == "discarded":
            kept.pop().close()
        await send(steps, "receipt")
        if form == "task":
            kept.append(asyncio.create_task(kept.pop()))
        elif form == "awaited later":
            await kept.pop()

    db, checkout = await psycopg.AsyncConnection.connect(postgres, autocommit=True), Resumable(name, function)
    async with db, (await async_claimlock_client.begin(Request(name, on_lease_over="take_over"))).claim as claim:
        for play in (lambda: checkout.run(claim, db, None), lambda: rehearse(checkout, None, interrupt=False)):
            with nullcontext() if "later" in form else pytest.raises(ClaimlockError, match="'order' was never awaited"):
                await play()
            assert sent == ["charge"] + ["receipt"] * (form != "discarded")
            sent.clear()
    for each in kept:
        await asyncio.wait([each]) if form == "task" else each.close()


@pytest.mark.parametrize("method", ["once", "call_once"])
async def test_async_steps_are_coroutine_functions(method):
    """Otherwise a retry decorator would miss their errors, and a mock's result could not be awaited."""

    async def function(steps, _):
        step = getattr(steps, method)
        return inspect.iscoroutinefunction(step), step.__name__

    assert (await rehearse(Resumable("f", function), None)).result == (True, method)
    assert inspect.iscoroutinefunction(getattr(create_autospec(AsyncSteps, instance=True), method))


@pytest.mark.parametrize("base", ["dataclass", "pydantic"])
@pytest.mark.parametrize("fields", ["cents note", "amount_cents"])
@pytest.mark.parametrize("strict", [True, False])
def test_changed_result_class(claimlock_client, db, name, base, fields, strict, caplog):
    def define(fields):
        if base == "pydantic":
            return pydantic.create_model("Charge", **dict.fromkeys(fields.split(), (int, 0)))
        members = [(field, int, 0) for field in fields.split()]
        return make_dataclass("Charge", members, namespace={"__post_init__": set_label})

    def set_label(self):
        self.label = "not a field"

    def function(steps, _):
        charged = steps.call_once(db, "charge", run=lambda _: charge_class(cents=4200), recover=pytest.fail)
        return orders.append(getattr(charged, fields.split()[0]))

    options = {} if strict else {"strict": False}
    charge_class, orders, checkout = define("cents"), None, Resumable(name, function, **options)
    with claimlock_client.begin(Request(name, on_lease_over="take_over")).claim as claim, pytest.raises(CallPending):
        checkout.run(claim, db, None)
    charge_class, orders = define(fields), []
    results.encode(charge_class())  # Replaces the class that this process remembers, as a new process would.
    make_due(db, name)
    caplog.clear()
    is_renamed = fields == "amount_cents"
    assert checkout.resume(db).failed == (is_renamed and strict)
    assert (orders, "Charge.cents" in caplog.text) == (([] if strict else [0], True) if is_renamed else ([4200], False))


@pytest.mark.parametrize("is_control", [False, True])
def test_tenant_recipe(claimlock_client, postgres, db, name, is_control):
    """Tenant A's process resumes B's function."""
    for tenant in "AB":
        db.execute(f'DROP SCHEMA IF EXISTS "{tenant}" CASCADE; CREATE SCHEMA "{tenant}" CREATE TABLE orders (key text)')
    [recipe] = BLOCKS["A schema for each tenant"]
    with ConnectionPool(postgres, min_size=1, kwargs={"options": '-c search_path="A",public'}, open=True) as pool:
        names = {"calls": db, "pool": pool, "insert_order": lambda tx, _, id: tx.execute(INSERT, [id]).rowcount}
        names["bank"] = Mock(**{"charge.side_effect": TimeoutError, "find.return_value": {"id": name, "paid": True}})
        exec(*BLOCKS["A resumable checkout"], names)
        exec(re.sub(".*set_config.*", "", recipe) if is_control else recipe, names)
        checkout = Resumable(name, names["place_order"])
        with (
            claimlock_client.begin(Request(name, on_lease_over="take_over")).claim as claim,
            pytest.raises(CallPending),
        ):
            checkout.run(claim, db, {"tenant": "B", "id": 7, "cents": 4200})
        make_due(db, name)
        assert checkout.resume(db).finished == 1
    assert [db.execute(f'TABLE "{tenant}".orders').rowcount for tenant in "AB"] == [is_control, not is_control]


def test_guide(claimlock_client, db, name):
    bank = Mock(**{f"{method}.return_value": {"id": 1, "paid": True} for method in ("charge", "find")})
    names = {"bank": bank, "calls": db, "pool": MagicMock(), "insert_order": Mock(return_value=7)}
    exec(*BLOCKS["A resumable checkout"], names)
    rehearsal = rehearse(names["checkout"], {"id": 7, "cents": 4200})
    assert (bank.charge.call_count, names["insert_order"].call_count) == (1, 1)
    assert (rehearsal.steps, rehearsal.resumer_calls) == (["charge", "order"], [])
    bank.charge.return_value = {"paid": False}
    with claimlock_client.begin(Request(name, on_lease_over="take_over")).claim as claim:
        assert names["handler"](claim, 7, 4200) == {"declined": True}
