"""Uses what commit 01565665 added to the Python client. It is never edited.

It must replay the typed results which that client stored in DATABASE_URL with RECORD set.
"""

import asyncio
import os
from datetime import date
from decimal import Decimal

import psycopg
from claimlock import NOT_FOUND, CallPending, Claimlock, Request, require_claim

TYPED = (Decimal("10.50"), date(2001, 2, 3), {1: b"\x00\xff"})
client = Claimlock(tenant="stored-python")
db = psycopg.connect(os.environ["DATABASE_URL"], autocommit=True)


class Executor:
    def query_text(self, statement, parameters):
        cursor = psycopg.RawCursor(db).execute(statement, parameters)
        return cursor.fetchone()[0] if cursor.description else None


class AsyncExecutor:
    async def query_text(self, statement, parameters):
        return Executor().query_text(statement, parameters)


def stored(_):
    assert "RECORD" in os.environ, "the step ran again"
    return TYPED


def work(claim):
    assert require_claim(claim).call_once(db, "charge", run=stored, recover=stored, rerun_after=3600) == TYPED
    try:
        claim.call_once(Executor(), "new charge", run=lambda _: 1 / 0, recover=lambda _: NOT_FOUND)
    except CallPending as pending:
        assert pending.reference == claim.reference("new charge")
    else:
        raise AssertionError("the call is not pending")
    with db.transaction():
        assert claim.once(db, "order", stored, idle_timeout=60) == TYPED
        assert claim.once(Executor(), "new order", lambda tx: 7) == 7


async def main(client):
    async def echo(value):
        return str(value)

    async def work(claim):
        assert await claim.call_once(AsyncExecutor(), "new", run=echo, recover=echo) == claim.reference("new")
        async with client.lock("report") as lock:
            with db.transaction():
                await lock.fence(AsyncExecutor())
                return await claim.once(AsyncExecutor(), "new order", lambda tx: echo(7))

    assert (await client.idempotent(Request(key="async"), work)).value == "7"


try:
    client.idempotent(Request(key="k", on_lease_over="take_over"), work, transactional=False)
except CallPending:
    asyncio.run(main(client.as_async()))
else:
    raise AssertionError("the claim was completed with a pending call")
with client.lock("report") as lock, client.lock_all(["a", "b"]) as group, db.transaction():
    lock.fence(db, idle_timeout=60)
    group.fence(Executor())
    client.lead("scheduler", lambda term, cancelled: client.current_term().fence(db))
client.close()
