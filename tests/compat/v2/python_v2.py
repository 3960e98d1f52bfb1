"""Replays the typed values and the form that the Python client of commit 8162bfa stored with RECORD set.

It is never edited.
"""

import enum
import io
import os
import uuid
from dataclasses import dataclass
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from pathlib import PurePosixPath

from claimlock import Claimlock, idempotent
from claimlock.wsgi import IdempotencyMiddleware

RECORD = "RECORD" in os.environ
client = Claimlock(tenant="python")


class State(enum.Enum):
    PAID = 1


@dataclass
class Order:
    amount: Decimal
    state: State


@idempotent("stored-values", client=client)
def echo(value):
    assert RECORD, "the work ran again"
    return value


values = [
    Order(Decimal("10.50"), State.PAID),
    (2**70, float("inf"), Fraction(1, 3), 1j, b"\x00\xff", uuid.UUID(int=7), PurePosixPath("/a")),
    {date(2001, 2, 3): datetime(2001, 2, 3, 4, 5, 6, 7, timezone.utc), 1: timedelta(days=1, microseconds=1)},
    [{1, 2}, frozenset("é"), range(3)],
]
assert repr(echo(values)) == repr(values), echo(values)


def create(environ, start_response):
    assert RECORD, "the handler ran again"
    start_response("201 Created", [("Content-Type", "text/plain")])
    return [b"created"]


boundary = uuid.uuid4().hex
form = (
    f'--{boundary}\r\nContent-Disposition: form-data; name="scan"; filename="a b.pdf"\r\n\r\n%PDF\r\n'
    f'--{boundary}\r\nContent-Disposition: form-data; name="note"\r\n\r\nthé\r\n--{boundary}--\r\n'
).encode()
request = {
    "REQUEST_METHOD": "POST",
    "PATH_INFO": "/orders",
    "QUERY_STRING": "a=1",
    "CONTENT_TYPE": f"multipart/form-data; boundary={boundary}",
    "CONTENT_LENGTH": str(len(form)),
    "HTTP_IDEMPOTENCY_KEY": "stored-form",
    "wsgi.input": io.BytesIO(form),
}
app = IdempotencyMiddleware(create, client=client, scope=lambda request: "zoë", on_lease_over="take_over")
body = b"".join(app(request, lambda *response: None))
assert body == b"created", body
client.close()
