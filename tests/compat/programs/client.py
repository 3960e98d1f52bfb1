"""Replays what the released Python clients stored; see ../run.sh. Changing a name or value breaks the fixtures."""

import enum
import io
import os
import sys
import uuid
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import PurePosixPath
from typing import Any

import psycopg

from claimlock import CallPending, Claim, Claimlock, Request, Resumable, Resumed, Steps, idempotent
from claimlock.wsgi import IdempotencyMiddleware

RECORD = "RECORD" in os.environ


class State(enum.Enum):
    PAID = 1


@dataclass
class Order:
    amount: Decimal
    state: State


def stored[T](value: T) -> T:
    assert RECORD, "the work ran again"
    return value


def typed_values(client: Claimlock) -> None:
    values = [
        Order(Decimal("10.50"), State.PAID),
        (2**70, float("inf"), Fraction(1, 3), 1j, b"\x00\xff", uuid.UUID(int=7), PurePosixPath("/a")),
        {date(2001, 2, 3): datetime(2001, 2, 3, 4, 5, 6, 7, UTC), 1: timedelta(days=1, microseconds=1)},
        [{1, 2}, frozenset("é"), range(3)],
    ]
    replayed = idempotent("stored-values", client=client, on_lease_over="take_over")(echo)(values)
    assert repr(replayed) == repr(values), replayed


def echo[T](value: T) -> T:
    """The function's name is a part of the fingerprint."""
    return stored(value)


def post(client: Claimlock, scope: str, status: str, body: bytes = b"", **request: str) -> tuple[str, bytes]:
    """Sends a request through the middleware to a handler that responds with `status`."""

    def handle(environ: dict[str, Any], start_response: Callable[..., object]) -> list[bytes]:
        start_response(stored(status), [("Location", "/orders")])
        return [b"created"] if body else []

    app = IdempotencyMiddleware(handle, client=client, scope=lambda _: scope, on_lease_over="take_over")
    environ = {"REQUEST_METHOD": "POST", "CONTENT_LENGTH": str(len(body)), "wsgi.input": io.BytesIO(body), **request}
    statuses: list[str] = []
    content = b"".join(app(environ, lambda status, *_: statuses.append(status[:3])))
    return statuses[0], content


def form(client: Claimlock) -> None:
    boundary = uuid.uuid4().hex
    body = (
        f'--{boundary}\r\nContent-Disposition: form-data; name="scan"; filename="a b.pdf"\r\n\r\n%PDF\r\n'
        f'--{boundary}\r\nContent-Disposition: form-data; name="note"\r\n\r\nthé\r\n--{boundary}--\r\n'
    )
    request = {
        "PATH_INFO": "/orders",
        "QUERY_STRING": "a=1",
        "CONTENT_TYPE": f"multipart/form-data; boundary={boundary}",
        "HTTP_IDEMPOTENCY_KEY": "stored-form",
    }
    response = post(client, "zoë", "201 Created", body.encode(), **request)
    assert response == ("201", b"created"), response


def redirect(client: Claimlock) -> None:
    for path, status in (("/moved", "308 Moved"), ("/orders", "201 Created")):
        response = post(client, "ann", status, PATH_INFO=path, HTTP_IDEMPOTENCY_KEY="k")
        assert response == (status[:3], b""), response


def keys(client: Claimlock) -> None:
    redirect(client)
    with closing(Claimlock(tenant="python")) as other_tenant:
        typed_values(other_tenant)
        form(other_tenant)


def connect() -> psycopg.Connection[Any]:
    return psycopg.connect(os.environ["DATABASE_URL"], autocommit=True)


def steps(client: Claimlock) -> None:
    db, typed = connect(), (Decimal("10.50"), date(2001, 2, 3), {1: b"\x00\xff"})

    def work(claim: Claim) -> None:
        assert claim.call_once(db, "charge", run=lambda _: stored(typed), recover=lambda _: stored(typed)) == typed
        with db.transaction():
            assert claim.once(db, "order", lambda _: stored(typed)) == typed

    assert not client.idempotent(Request(key="k", on_lease_over="take_over"), work).replayed


def functions(client: Claimlock) -> None:
    """The recording stops after the charge, and a resumer finishes it."""
    db, price = connect(), Decimal("10.50")

    def checkout(steps: Steps, order: dict[str, str]) -> tuple[Decimal, str]:
        paid = steps.call_once(db, "charge", run=lambda _: stored(price), recover=lambda _: stored(price))
        if RECORD:
            raise InterruptedError
        with db.transaction():
            return steps.once(db, "order", lambda _: (paid, order["item"]))

    function = Resumable("stored-python", checkout, delay=3600, give_up_after=48 * 3600)

    def run() -> object:
        request, order = Request(key="stored", on_lease_over="take_over"), {"price": "10.50", "item": "thé"}
        return client.idempotent(request, lambda claim: function.run(claim, db, order)).value

    if RECORD:
        with suppress(CallPending):
            run()
    else:
        assert function.resume(db) == Resumed(finished=1, failed=0)
        assert run() == (price, "thé")


with closing(Claimlock(tenant="stored-python")) as main_client:
    {"keys": keys, "steps": steps, "functions": functions}[sys.argv[1]](main_client)
