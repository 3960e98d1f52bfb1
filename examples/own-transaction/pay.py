"""Pays for an order once: the payment and its claim are committed together.

$ DATABASE_URL=postgres://shop:…@localhost/shop python3 own-transaction/pay.py order-1001 4200
"""

from __future__ import annotations

import json
import os
import sys

import psycopg
from claimlock import Claim, Claimlock, Request, Response
from claimlock.outcome import Done


def paid(cents: int) -> Response:
    return Response(201, body=json.dumps({"paid": cents}).encode())


def pay(client: Claimlock, db: psycopg.Connection, order: str, cents: int) -> Done[Response]:
    """Pays for an order, once."""

    def work(claim: Claim) -> Response:
        response = paid(cents)
        try:
            with db.transaction():
                db.execute("INSERT INTO payments VALUES (%s, %s)", (order, cents))
                db.execute(
                    "SELECT claimlock.complete('default', '', %s, %s, %s, '{}', %s)",
                    (claim.key, claim.token, response.status, response.body),
                )
        except psycopg.errors.UniqueViolation:
            # Paid for under a claim that Claimlock has forgotten: this one is completed with what the row says.
            row = db.execute("SELECT cents FROM payments WHERE idempotency_key = %s", (order,)).fetchone()
            if row is None:
                raise
            return paid(row[0])
        return response

    return client.idempotent(Request(order, operation="pay", json={"cents": cents}, on_lease_over="take_over"), work)


if __name__ == "__main__":
    with Claimlock() as client, psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as db:
        done = pay(client, db, sys.argv[1], int(sys.argv[2]))
    print(done.value.body.decode(), "as before" if done.replayed else "now")
