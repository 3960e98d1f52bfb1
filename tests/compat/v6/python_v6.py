"""Uses what commit cdc01e61 added to the Python client. It is never edited.

It needs application schema 3 in DATABASE_URL. The first try of each mail is lost, so only a resend can deliver it.
"""

import asyncio
import os
import re
import threading
from dataclasses import dataclass

import asyncpg
import psycopg
import pytest
from claimlock import NOT_FOUND, AsyncResumer, AsyncSteps, CallPending, Claimlock, Request, Resumable, Resumer, Steps

URL = os.environ["DATABASE_URL"]
MAKE_DUE = "SELECT claimlock_settle(id, NULL) FROM claimlock_unfinished WHERE name LIKE 'v6-python%'"
# A process remembers its classes, so this changes the stored member instead.
RENAME = "UPDATE claimlock_effects SET result = replace(result, %s, %s) WHERE key = 'v6-python'"
client = Claimlock(tenant="v6-python")
db = psycopg.connect(URL, autocommit=True)
references, delivered = [], threading.Event()


class Pool:
    is_pool = True

    def query_text(self, statement, parameters):
        with psycopg.connect(URL, autocommit=True) as connection:
            return connection.execute(re.sub(r"\$\d", "%s", statement), parameters).fetchone()[0]


@dataclass
class Order:
    cents: int = 0


def mail(reference):
    references.append(reference)
    if references.count(reference) == 1:
        raise TimeoutError
    delivered.set()
    return "sent"


def checkout(steps: Steps, cents):
    with db.transaction():
        steps.once(db, "order", lambda _: Order(cents))
    return steps.call_once(Pool(), "mail", run=mail, recover=lambda _: NOT_FOUND, resend_within=3600)


def run():
    return client.idempotent(Request(key="v6-python", on_lease_over="take_over"), lambda claim: function.run(claim, db, 7)).value


def send(claim):
    return claim.call_once(db, "mail", run=mail, recover=lambda _: NOT_FOUND, resend_within=3600)


async def main(client):
    async def outbox(steps: AsyncSteps, _):
        async with pool.acquire() as tx, tx.transaction():
            await steps.once(tx, "order", lambda tx: tx.fetchval("SELECT 1"))
        return await steps.call_once(pool, "mail", run=send, recover=lambda _: asyncio.sleep(0, NOT_FOUND), resend_within=3600)

    async def send(reference):
        return mail(reference)

    function, request = Resumable("v6-python-async", outbox), Request(key="async", on_lease_over="take_over")
    async with asyncpg.create_pool(URL, min_size=1) as pool:
        with pytest.raises(CallPending):
            await client.idempotent(request, lambda claim: function.run(claim, pool, 7))
        await pool.execute(MAKE_DUE)
        async with AsyncResumer(pool, [function], concurrency=2, stop_timeout=60) as resumer:
            assert await asyncio.to_thread(delivered.wait, 60) and await resumer.stop()
        assert (await client.idempotent(request, lambda claim: function.run(claim, pool, 7))).value == "sent"


function = Resumable("v6-python", checkout, strict=True)
with pytest.raises(CallPending):
    run()

db.execute(RENAME, ["cents", "amount"])
db.execute(MAKE_DUE)
assert function.resume(db).failed == 1 and not delivered.is_set()

db.execute(RENAME, ["amount", "cents"])
db.execute(MAKE_DUE)
with Resumer(Pool(), [function], concurrency=2, stop_timeout=60):
    assert delivered.wait(60)
assert run() == "sent" and Resumer(Pool(), [function]).start().stop()

bare = Request(key="bare", on_lease_over="take_over")
with pytest.raises(CallPending):
    client.idempotent(bare, send)
assert client.idempotent(bare, send).value == "sent"

delivered.clear()
asyncio.run(main(client.as_async()))
assert (len(references), len(set(references))) == (6, 3)
client.close()
