"""Pays for orders in a database that it shares with Claimlock's ledger, and checks what was paid for.

$ python3 own-transaction/demo.py
"""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path

import psycopg
from claimlock import Claimlock, Request
from claimlock.outcome import Claimed, Replay
from claimlock.testing import start_claimlock

from pay import pay

sys.path.insert(0, str(Path(__file__).parent.parent))
from support.postgres import postgres

PAGE = Path(__file__).parents[2] / "docs" / "guides/complete-in-your-transaction.md"


def payments(db: psycopg.Connection) -> list[tuple[str, int]]:
    return db.execute("SELECT idempotency_key, cents FROM payments ORDER BY 1").fetchall()


def run(client: Claimlock, db: psycopg.Connection) -> None:
    print("an order that is sent twice is paid for once")
    first, again = pay(client, db, "order-1001", 4200), pay(client, db, "order-1001", 4200)
    assert (first.replayed, again.replayed) == (False, True)
    assert first.value == again.value
    assert payments(db) == [("order-1001", 4200)]

    print("so is one whose payer dies right after its COMMIT")
    attempt = client.begin(Request("order-1002", operation="pay", json={"cents": 500}, lease=1, on_lease_over="take_over"))
    assert isinstance(attempt, Claimed), attempt
    with db.transaction():
        db.execute("INSERT INTO payments VALUES ('order-1002', 500)")
        db.execute("SELECT claimlock.complete('default', '', 'order-1002', %s, 201)", (attempt.claim.token,))
    # Nobody renews the claim any more, or tells the service that it is completed.
    attempt.claim.leave()
    later = client.begin(Request("order-1002", operation="pay", json={"cents": 500}, wait=30, on_lease_over="take_over"))
    assert isinstance(later, Replay), later
    assert payments(db) == [("order-1001", 4200), ("order-1002", 500)]

    print("and one that was paid for when Claimlock had another claim of it, which is forgotten")
    db.execute("INSERT INTO payments VALUES ('order-1003', 700)")
    late, again = pay(client, db, "order-1003", 700), pay(client, db, "order-1003", 700)
    assert (late.replayed, again.replayed) == (False, True)
    assert late.value == again.value
    assert json.loads(late.value.body) == {"paid": 700}
    assert payments(db) == [("order-1001", 4200), ("order-1002", 500), ("order-1003", 700)]


if __name__ == "__main__":
    once = re.search(r"```sql\n(.*?)```", PAGE.read_text(), re.DOTALL)
    assert once is not None
    with postgres() as url, start_claimlock(flags=["--ledger-url", url]) as service:
        with psycopg.connect(url) as owner:
            owner.execute(once[1])
        shop = url.replace("//postgres@", "//shop@")
        with Claimlock(service.endpoint) as client, psycopg.connect(shop, autocommit=True) as db:
            run(client, db)
    print("as it should be")
