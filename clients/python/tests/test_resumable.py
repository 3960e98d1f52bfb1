"""Resumable functions on each driver, and the guide's recipes. The shared rules are tested in tests/system/effects."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from contextlib import asynccontextmanager, suppress
from unittest.mock import MagicMock, Mock

import pytest

pytest.importorskip("psycopg")

import psycopg
from celery import Celery

from claimlock import CallPending, Request, Resumable, Resumed, UsageError
from claimlock._core.effects.coroutines import block
from claimlock._core.util.deferred import resolve

from .test_step_drivers import RESULT, anyio_backend, app, db, entered, with_django  # noqa: F401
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
        with claimlock_client.begin(Request(name + key)).claim as claim, pytest.raises(CallPending):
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
        with claimlock_client.begin(Request(name)).claim as claim:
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
    async with db, (await async_claimlock_client.begin(Request(name))).claim as claim:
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


@pytest.mark.parametrize("recipe", ["A thread", "An asyncio task"])
async def test_shutdown_finishes_only_the_running_function(interrupted, postgres, db, name, recipe):
    started, is_async = threading.Event(), "asyncio" in recipe
    calls = await resolve((psycopg.AsyncConnection if is_async else psycopg).connect(postgres, autocommit=True))

    async def function(steps, _):
        started.set()
        await resolve(resume.call_args.kwargs["stop"].wait())
        return await resolve(charge(steps, calls))

    resume = Mock(wraps=Resumable(name, function if is_async else lambda *args: block(function(*args))).resume)
    exec(*BLOCKS[recipe], names := {"calls": calls, "checkout": Mock(resume=resume)})
    async with entered(calls), entered(names["resuming"](None) if is_async else names["resuming"]()):
        assert await asyncio.to_thread(started.wait, 60)
    assert db.execute("SELECT tries FROM claimlock_unfinished WHERE name = %s", [name]).fetchall() == [(0,)]


def test_guide(claimlock_client, db, name):
    bank = Mock(**{f"{method}.return_value": {"id": 1, "paid": True} for method in ("charge", "find")})
    names = {"bank": bank, "calls": db, "pool": MagicMock(), "insert_order": Mock(return_value=7)}
    exec("".join(BLOCKS["A resumable checkout"] + BLOCKS["Test a resumable function"]), names)
    names["test_checkout"]()
    bank.charge.return_value = {"paid": False}
    with claimlock_client.begin(Request(name)).claim as claim:
        assert names["handler"](claim, 7, 4200) == {"declined": True}
