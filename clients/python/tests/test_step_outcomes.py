"""No integration stores a response over an unresolved step."""

import asyncio
import gc
from contextlib import suppress
from unittest.mock import Mock

import pytest

pytest.importorskip("psycopg")

from . import django_setup  # noqa: F401

# isort: split
import django.db.transaction
import django.http
import django.test
import django.urls
import fastapi
import flask
import psycopg
import werkzeug.test
from celery import Celery
from fastapi.testclient import TestClient

import claimlock.flask
import claimlock.wsgi
from claimlock import CallPending, Effect, InFlight, NoEffect, Request, Resumable, idempotent, outcome
from claimlock.celery import Postponed, Skipped, current_claim, idempotent_task
from claimlock.fastapi import Claimed, idempotent_route

HEADERS = {"Idempotency-Key": "k"}


@pytest.fixture(params=["caught", "raised", "replaced", "resumable"])
def charge(request, db):
    """Work whose call times out, and is then recovered."""

    def call(steps, _=None):
        return steps.call_once(db, "charge", run=Mock(side_effect=TimeoutError), recover=lambda reference: "paid")

    def charge(claim):
        try:
            if request.param == "resumable":
                return Resumable("charge", call).run(claim, db, None)
            return call(claim.as_sync() if hasattr(claim, "as_sync") else claim)
        except CallPending as pending:
            if request.param == "raised":
                raise
            if request.param == "replaced":
                raise NoEffect("declined") from pending
            return "declined"

    return charge


def post_fastapi(work, options):
    app = fastapi.FastAPI()
    app.router.route_class = idempotent_route(**options)

    @app.post("/", dependencies=[fastapi.Depends(lambda: (yield))])
    def view(claim: Claimed):
        return fastapi.Response(work(claim))

    return TestClient(app).post("/", headers=HEADERS)


def post_flask(work, options):
    app = flask.Flask(__name__)
    app.post("/")(claimlock.flask.idempotent(**options)(lambda: work(claimlock.flask.current_claim())))
    return app.test_client().post("/", headers=HEADERS)


def post_wsgi_stream(work, options):
    def app(environ, start_response):
        start_response("200 OK", [])
        yield work(environ["claimlock.idempotency"]).encode()

    return werkzeug.test.Client(claimlock.wsgi.IdempotencyMiddleware(app, **options)).post("/", headers=HEADERS)


def post_django(work, options):
    urls = (django.urls.path("", lambda request: django.http.HttpResponse(work(request.idempotency))),)
    middleware = ["claimlock.django.IdempotencyMiddleware"]
    with django.test.override_settings(ROOT_URLCONF=urls, MIDDLEWARE=middleware, CLAIMLOCK=options):
        return django.test.Client(raise_request_exception=False).post("/", headers=HEADERS)


@pytest.mark.parametrize("post", [post_fastapi, post_flask, post_wsgi_stream, post_django])
def test_middleware(claimlock_client, name, charge, post):
    events = []
    options = dict(
        client=claimlock_client, scope=lambda _: name, on_lease_over="take_over", on_store_error=events.append
    )
    first, second = post(charge, options), post(charge, options)
    assert (first.status_code, first.headers["Retry-After"], second.text) == (409, "1", "paid")
    assert [type(event.error) for event in events] == [CallPending]


def test_run_uses_the_claim(claimlock_client, db, name):
    """A 429 would otherwise free the key."""
    options = dict(client=claimlock_client, scope=lambda _: name, on_lease_over="mark_uncertain")

    def view(claim):
        return Resumable("limit", lambda steps, _: "slow down").run(claim, db, None), 429

    assert [post_flask(view, options).status_code for _ in range(2)] == [429, 409]


@pytest.mark.parametrize("kind", ["direct", "decorator", "atomic"])
def test_functions(claimlock_client, name, charge, kind):
    @idempotent(name, claim_as="claim", client=claimlock_client, on_lease_over="take_over")
    def decorated(claim):
        django.db.connection.ensure_connection()
        return charge(claim)

    call = {
        "direct": lambda: claimlock_client.idempotent(Request(name, on_lease_over="take_over"), charge).value,
        "decorator": decorated,
        "atomic": django.db.transaction.atomic(decorated),
    }[kind]
    with pytest.raises(CallPending):
        call()
    assert call() == "paid"


def test_task_is_postponed(claimlock_client, name, charge, monkeypatch):
    @Celery(set_as_current=False).task(name=name, shared=False)
    @idempotent_task(scope="tasks", on_lease_over="take_over", in_flight="ignore", client=claimlock_client)
    def task():
        return charge(current_claim())

    monkeypatch.setattr(task, "signature_from_request", signature := Mock())
    task.push_request(id=name, called_directly=False)
    with pytest.raises(Postponed):
        task()
    signature.return_value.apply_async.assert_called_once()
    assert task() == "paid"


@pytest.mark.parametrize("ending", ["complete", "background", "close", "abandon", "drop"])
def test_every_ending_is_uncertain(claimlock_client, db, name, ending):
    # Only a dropped claim may end by expiry.
    request = Request(name, on_lease_over="mark_uncertain", lease=2 if ending == "drop" else None)
    claim = claimlock_client.begin(request).claim
    with suppress(CallPending):
        claim.call_once(db, "charge", run=Mock(side_effect=TimeoutError), recover=pytest.fail)
    match ending:
        case "complete":
            with pytest.raises(CallPending):
                claim.complete()
        case "background":
            claim._claim.complete_later(None, None)
        case "close":
            claim._claim.mark_done()
            claimlock_client.close()
        case "abandon":
            claim.abandon(Effect.NONE)
        case "drop":
            del claim
            gc.collect()
    assert isinstance(claimlock_client.begin(Request(name, wait=10, on_lease_over="take_over")), outcome.Uncertain)


def test_nested_no_effect_is_pending(claimlock_client, db, name):
    def nested_claim(reference):
        claimlock_client.idempotent(Request(reference, on_lease_over="take_over"), Mock(side_effect=NoEffect))

    with claimlock_client.begin(Request(name, on_lease_over="take_over")).claim as claim:
        for step, run in (("claim", nested_claim), ("task", Mock(side_effect=Skipped))):
            with pytest.raises(CallPending):
                claim.call_once(db, step, run=run, recover=pytest.fail)


def test_running_step_prevents_completion(claimlock_client, db, name):
    def run(reference):
        with pytest.raises(InFlight):
            claim.complete()

    with claimlock_client.begin(Request(name, on_lease_over="take_over")).claim as claim:
        claim.call_once(db, "charge", run=run, recover=pytest.fail)
    assert claimlock_client.begin(Request(name, on_lease_over="take_over")).claim.taken_over


def test_cancelled_call_is_recorded(async_claimlock_client, postgres, name):
    async def run(reference):
        asyncio.current_task().cancel()
        return "paid"

    @idempotent(name, claim_as="claim", fingerprint=None, client=async_claimlock_client, on_lease_over="take_over")
    async def charge(db, claim):
        with suppress(asyncio.CancelledError):
            return await asyncio.create_task(claim.call_once(db, "charge", run=run, recover=pytest.fail))
        return "declined"

    async def main():
        async with await psycopg.AsyncConnection.connect(postgres, autocommit=True) as db:
            with pytest.raises(CallPending):
                await charge(db)
            assert await charge(db) == "paid"

    asyncio.run(main())
