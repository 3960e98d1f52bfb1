"""A bare step or a replay never returns a result that is known to be wrong."""

from contextlib import nullcontext, suppress
from dataclasses import field, make_dataclass
from unittest.mock import Mock

import pytest

pytest.importorskip("psycopg")

from .test_step_drivers import app  # noqa: F401

# isort: split
import attrs
import django.db.transaction
import django.http
import fastapi
import flask
import psycopg
import pydantic
from celery import Celery
from fastapi.testclient import TestClient

import claimlock.flask
from claimlock import Request, ResponseGone, Uncertain, UsageError, outcome
from claimlock._core.util.deferred import resolve
from claimlock._values import results
from claimlock.celery import current_claim, idempotent_task
from claimlock.fastapi import Claimed, idempotent_route

from .test_step_outcomes import HEADERS, post_django, post_wsgi_stream

# ruff: noqa: F811 (pytest finds the imported fixtures by name)


@pytest.fixture(autouse=True)
def django_alias(monkeypatch):
    """Makes Django list the connection of ``app``, as it does those in ``DATABASES``."""
    monkeypatch.setitem(django.db.connections.settings, "steps", django.db.connections.settings["default"])


@pytest.mark.anyio
@pytest.mark.parametrize("policy", ["take_over", "mark_uncertain"])
async def test_open_transaction(app, name, policy):
    request = Request(name, on_lease_over=policy)

    def place():
        return resolve(app.client.idempotent(request, lambda claim: claim.once(tx, "order", app.work)))

    with suppress(TimeoutError):
        async with app.begin() as tx:
            # Only Django has a commit hook.
            with nullcontext() if hasattr(tx, "on_commit") else pytest.raises(UsageError, match="still open"):
                await place()
            raise TimeoutError
    attempt = await resolve(app.client.begin(request))
    assert (type(attempt), app.orders()) == (outcome.Claimed if policy == "take_over" else outcome.Uncertain, 0)


@pytest.mark.anyio
async def test_complete_needs_only_the_steps_transaction_to_end(app):
    async with app.attempt() as claim, app.begin() as tx:
        await resolve(claim.once(tx, "order", app.work))
        with pytest.raises(UsageError, match="still open"):
            await resolve(claim.complete())
    async with app.attempt() as claim:
        async with app.begin() as tx:
            await resolve(claim.once(tx, "order", app.work))
        async with app.begin() as tx:
            await app.execute(tx, "SELECT 1")
            await resolve(claim.complete())
    assert app.orders() == 1


@pytest.mark.anyio
@pytest.mark.parametrize("app", ["django"], indirect=True)
@pytest.mark.parametrize("kind", ["commit", "not transactional", "TestCase", "manual"])
async def test_django(app, name, kind):
    connection, block = django.db.connections["steps"], django.db.transaction.atomic("steps")
    block._from_testcase = kind == "TestCase"
    connection.set_autocommit(kind != "manual")
    request, options = Request(name, on_lease_over="take_over"), {"transactional": kind != "not transactional"}
    is_stored = kind in ("commit", "TestCase")
    with block, nullcontext() if is_stored else pytest.raises(UsageError, match="still open"):
        app.client.idempotent(request, lambda claim: claim.once(connection, "order", app.work), **options)
    assert isinstance(app.client.begin(request), outcome.Replay) == is_stored


@pytest.fixture
def tx(postgres):
    with psycopg.connect(postgres) as connection:
        yield connection


def post_fastapi(work, options, commit=lambda: None):
    app = fastapi.FastAPI()
    app.router.route_class = idempotent_route(**options)

    @app.post("/", dependencies=[fastapi.Depends(lambda: (yield) or commit())])
    def view(claim: Claimed):
        return fastapi.Response(work(claim.as_sync()))

    return TestClient(app).post("/", headers=HEADERS)


def post_flask(work, options, commit=lambda: None):
    app = flask.Flask(__name__)
    app.teardown_request(lambda error: commit())
    app.post("/")(claimlock.flask.idempotent(**options)(lambda: work(claimlock.flask.current_claim())))
    return app.test_client().post("/", headers=HEADERS)


@pytest.mark.parametrize(
    ("post", "commits"),
    [(post, False) for post in (post_fastapi, post_flask, post_wsgi_stream, post_django)]
    + [(post_fastapi, True), (post_flask, True)],
)
def test_middleware(claimlock_client, tx, name, post, commits, caplog):
    options = {"client": claimlock_client, "scope": lambda _: name, "on_lease_over": "mark_uncertain"}
    arguments = lambda claim: claim.once(tx, "order", lambda _: "placed"), options, *[tx.commit] * commits
    assert [post(*arguments).status_code for _ in range(2)] == ([200, 200] if commits else [500, 409])
    assert ("still open" in caplog.text) != commits


@pytest.mark.anyio
@pytest.mark.parametrize("app", ["django"], indirect=True)
async def test_error_response_waits_for_an_outer_commit(app, name):
    def work(claim):
        claim.once(tx, "order", app.work)
        raise django.http.Http404

    options = {"client": app.client, "scope": lambda _: name, "on_lease_over": "mark_uncertain"}
    async with app.begin() as tx:
        assert post_django(work, options).status_code == 404
    assert ("Idempotency-Replayed" in post_django(work, options).headers, app.orders()) == (True, 1)


def test_task(claimlock_client, tx, name):
    @Celery(set_as_current=False).task(name=name, shared=False)
    @idempotent_task(scope=name, on_lease_over="mark_uncertain", client=claimlock_client)
    def task():
        return current_claim().once(tx, "order", lambda _: "placed")

    task.push_request(id=name, called_directly=False)
    with pytest.raises(UsageError, match="still open"):
        task()
    with pytest.raises(Uncertain):
        task()


def define(base, fields):
    if base == "pydantic":
        cls = pydantic.create_model("Charge", **dict.fromkeys(fields.split(), (int, 0)))
    elif base == "attrs":
        cls = attrs.make_class("Charge", {name: attrs.field(factory=float, converter=str) for name in fields.split()})
    else:
        cls = make_dataclass("Charge", [(name, int, 0) for name in fields.split()], slots=base == "slots")
    results.encode(cls())  # Replaces the class that this process remembers, as a new process would.
    return cls


@pytest.mark.parametrize("base", ["dataclass", "slots", "attrs", "pydantic"])
@pytest.mark.parametrize("fields", ["cents tip note", "cents", "amount tip"])
@pytest.mark.parametrize("kind", ["replay", "once", "call_once"])
def test_only_a_rename_is_refused(claimlock_client, db, name, base, fields, kind):
    charge, request = (
        Mock(return_value=[define(base, "cents tip")(cents=4200)]),
        Request(name, on_lease_over="take_over"),
    )

    def attempt():
        if kind == "replay":
            return claimlock_client.idempotent(request, charge).value
        with claimlock_client.begin(request).claim as claim:
            if kind == "call_once":
                return claim.call_once(db, "charge", run=charge, recover=pytest.fail)
            with db.transaction():
                return claim.once(db, "charge", charge)

    attempt()
    changed = define(base, fields)
    refusal = pytest.raises(ResponseGone if kind == "replay" else UsageError, match=r"Charge\.cents")
    for _ in range(2):
        with refusal if "amount" in fields else nullcontext():
            assert attempt() == [changed(cents=4200)]
    assert charge.call_count == 1


@pytest.mark.parametrize(("base", "new_name"), [("dataclass", "_amount"), ("attrs", "_amount"), ("slots", "amount")])
def test_renamed_private_field(base, new_name):
    stored = results.encode(define(base, "_cents")(4200))
    _changed = define(base, new_name)
    with pytest.raises(ResponseGone, match="_cents"):
        results.decode(stored)


def test_unset_field_is_no_rename():
    charge = make_dataclass("Charge", [("receipt", str, field(init=False))])()
    charge.note = "not a field"
    assert vars(results.decode(results.encode(charge))) == vars(charge)
