"""Exposes the Python checkout to the tests: worker.py DATABASE_URL TEST_PORT LEASE_SECONDS

Its provider and mailer are in the test's process. worker.mts is the same for TypeScript.
"""

import sys
import threading
from types import SimpleNamespace

import orm
import psycopg
from django.db import connection
from rpc import Remote, expose
from webshop.checkout import Checkout

from claimlock import Claimlock, Request

database_url, port, lease = sys.argv[1:]
orm.connect(database_url)
test, purchase = Remote(int(port)), threading.local()


def cross(boundary):
    """Within `buy`, notes a boundary. At the chosen one, it waits for the test to kill this process."""
    if hasattr(purchase, "crossed"):
        if len(purchase.crossed) == purchase.stop_at:
            test.stopped(boundary)
            threading.Event().wait()
        purchase.crossed.append(boundary)


def between_boundaries(name, call):
    cross(f"before {name}")
    result = call()
    cross(f"after {name}")
    return result


class Outside:
    def __getattr__(self, name):
        return lambda *arguments: between_boundaries(name, lambda: getattr(test, name)(*arguments))


def buy(cart, quote, stop_at):
    purchase.crossed, purchase.stop_at = [], stop_at
    checkout.pay("ann", checkout.start("ann", cart, quote).id, "pm_card_visa", "https://shop.example/return")
    return purchase.crossed


def start(buyer, cart, quote):
    # JSON turns a tuple into a list, which must not count as a changed quote.
    quote = {name: tuple(value) if isinstance(value, list) else value for name, value in quote.items()}
    payment = checkout.start(buyer, cart, quote)
    return {"id": payment.id, "quote": payment.quote}


def fulfil(scope, key, id):
    request = Request(key, scope=scope, on_lease_over="take_over")
    checkout.client.idempotent(request, lambda claim: checkout.fulfilment.run(claim, connection, id))


def closing(method):
    """Each call has a thread, and so a connection, of its own."""

    def call(*arguments):
        try:
            return method(*arguments)
        finally:
            connection.close()

    return call


# BEGIN and COMMIT do not pass through here, but a boundary of the statements around them lies on each side.
execute = psycopg.Cursor.execute
psycopg.Cursor.execute = lambda cursor, sql, *values, **options: between_boundaries(
    sql, lambda: execute(cursor, sql, *values, **options)
)
checkout = Checkout(Claimlock(), Outside(), Outside(), lease=float(lease))
methods = {
    "start": start,
    "pay": checkout.pay,
    "settle": checkout.settle,
    "check": checkout.check,
    "checkRefunds": checkout.check_refunds,
    "resume": lambda: checkout.fulfilment.resume(connection, limit=1000).finished,
    "buy": buy,
    "fulfil": fulfil,
}
with expose(SimpleNamespace(**{name: closing(method) for name, method in methods.items()})) as own_port:
    print(own_port, flush=True)
    sys.stdin.read()
