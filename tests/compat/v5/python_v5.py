"""Uses what commit 7cf57a88 added to the Python client. It is never edited.

It must finish the function which that client left in DATABASE_URL with RECORD set.
"""

import asyncio
import os
import threading
from contextlib import suppress
from decimal import Decimal

import asyncpg
import psycopg
from claimlock import AsyncSteps, CallPending, Claimlock, Request, Resumable, Resumed, Steps
from claimlock.testing import rehearse

RECORD, URL = "RECORD" in os.environ, os.environ["DATABASE_URL"]
INPUT, RESULT = {"price": "10.50", "item": "thé"}, (Decimal("10.50"), "thé")
client = Claimlock(tenant="stored-python")
db = psycopg.connect(URL, autocommit=True)
charged = []


def checkout(steps: Steps, order):
    def pay(_):
        charged.append(steps.scope + steps.key)
        return Decimal(order["price"])

    price = steps.call_once(db, "charge", run=pay, recover=lambda _: RESULT[0], rerun_after=3600, starvation_timeout=60)
    assert not RECORD
    with db.transaction():
        return steps.once(db, "order", lambda _: (price, order["item"]), idle_timeout=60)


def run(key):
    request = Request(key=key, on_lease_over="take_over")
    return client.idempotent(request, lambda claim: function.run(claim, db, INPUT)).value


async def main(client):
    async def outbox(steps: AsyncSteps, number):
        async with pool.acquire() as tx, tx.transaction():
            await steps.once(tx, "order", lambda tx: tx.fetchval("SELECT 1"))
        send, find = lambda _: asyncio.sleep(0, number), lambda _: asyncio.sleep(0, number)
        return await steps.call_once(pool, "mail", run=send, recover=find)

    function = Resumable("outbox", outbox)
    async with asyncpg.create_pool(URL, min_size=1) as pool:
        assert (await client.idempotent(Request(key="async"), lambda claim: function.run(claim, pool, 7))).value == 7
        assert (await function.resume(pool, stop=asyncio.Event())).failed == 0
        assert (await rehearse(function, 7, interrupt=False)).resumer_calls == ["mail"]


function = Resumable("stored-python", checkout, delay=3600, give_up_after=48 * 3600)
if RECORD:
    with suppress(CallPending):
        run("stored")
else:
    assert function.resume(db, limit=5, stop=threading.Event()) == Resumed(finished=1, failed=0)
    assert run("stored") == run("new") == RESULT
    rehearsal = rehearse(function, INPUT, key="k", scope="s")
    assert (rehearsal.result, rehearsal.steps, charged) == (RESULT, ["charge", "order"], ["new", "sk"])
    asyncio.run(main(client.as_async()))
client.close()
