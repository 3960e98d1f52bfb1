"""Kills the Django shop's two workers at random, while webhooks are lost or repeated and the provider has outages.

Each worker has a resumer. No buyer retries. SHOP_KILLS is the number of kills; the control needs only a fifth.
"""

import os
import random
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import requests
from books import DEBIT, DECLINED, GOOD, SECURE
from buyer import Buyer
from demo import servers
from rpc import listen
from support import attempt, eventually

KILLS = int(os.environ.get("SHOP_KILLS", "10"))
BUYERS = 4


@pytest.fixture
def slow_orders(books):
    """Makes more of the kills fall between a charge and its order."""
    books.db.execute("CREATE RULE slow AS ON INSERT TO orders DO ALSO SELECT pg_sleep(0.05)")
    yield
    books.db.execute("DROP RULE slow ON orders")


class Storm:
    def __init__(self, shop, books):
        self.shop, self.books = shop, books
        self.counts, self.is_over = Counter(), threading.Event()

    def buy(self):
        while not self.is_over.is_set():
            item, method = (
                random.choice(["book", "lamp", "poster"]),
                random.choice([GOOD] * 5 + [DECLINED, SECURE, DEBIT]),
            )
            with Buyer(self.shop.url) as buyer:
                try:
                    form = buyer.check_out(item)
                    buyer.pay(form, method).raise_for_status()
                    if method in (SECURE, DEBIT):
                        self.books.bank(form.url.rpartition("/")[2], random.choice(["approve", "approve", "refuse"]))
                    self.counts["uninterrupted purchases"] += 1
                except requests.RequestException:
                    self.counts["interrupted purchases"] += 1
                    time.sleep(0.1)

    def relay_webhook(self, _path, headers, body):
        deliveries = random.randrange(3)
        self.counts[["lost", "single", "repeated"][deliveries] + " webhooks"] += 1
        for _ in range(deliveries):
            with suppress(requests.RequestException):
                signature = {"Stripe-Signature": headers["Stripe-Signature"]}
                requests.post(f"{self.shop.url}/webhook", body, headers=signature, timeout=60)
        return b""

    def kill(self):
        # Waiting for progress keeps a slow machine from only killing workers that are still starting.
        before = self.counts["uninterrupted purchases"]
        eventually("a purchase", lambda: self.counts["uninterrupted purchases"] > before)
        time.sleep(random.uniform(0, 0.2))
        workers = eventually("a worker", lambda: attempt("pgrep", "--parent", str(self.shop.pid)).stdout.split())
        try:
            os.kill(int(random.choice(workers)), signal.SIGKILL)
        except ProcessLookupError:  # The previous victim, which Gunicorn had not yet reaped.
            return
        self.counts["kills"] += 1
        if self.counts["kills"] % 10 == 5:
            self.books.fake("outage", json={"seconds": 0.5})
            self.counts["outages"] += 1

    @contextmanager
    def raging(self):
        with listen(self.relay_webhook) as port, ThreadPoolExecutor(BUYERS) as threads:
            servers.send_webhooks(self.books.provider_url, f"http://127.0.0.1:{port}")
            buyers = [threads.submit(self.buy) for _ in range(BUYERS)]
            try:
                yield
            finally:
                self.is_over.set()
            for buyer in buyers:
                buyer.result()

    def hurry(self):
        """Makes the background work due, ends the debits and expires the unpaid carts. Returns the open payments."""
        self.books.db.execute("""UPDATE claimlock_resumables SET due_at = now()
            WHERE id IN (SELECT id FROM claimlock_resumables WHERE due_at > now() FOR UPDATE SKIP LOCKED)""")
        ids = self.books.column("""UPDATE payments SET check_at = now(), created_at = now() - interval '2 days'
            WHERE id IN (SELECT id FROM payments WHERE state = 'open' FOR UPDATE SKIP LOCKED) RETURNING id""")
        for id in ids:
            self.books.bank(id, "approve")
        time.sleep(1)
        return self.books.count("payments WHERE state = 'open'")


@pytest.fixture
def storm(request, database_url, claimlock, provider_url, books, slow_orders):
    options = ["--workers", "2", "--pythonpath", str(Path(__file__).parent)]
    with servers.shop(database_url, claimlock.endpoint, provider_url, *options, settings=request.param) as shop:
        yield Storm(shop, books)


@pytest.mark.parametrize("storm", ["webshop.settings"], indirect=True)
def test_each_charge_has_one_order_or_one_refund(storm, books):
    with storm.raging():
        while storm.counts["kills"] < KILLS:
            storm.kill()
    eventually("the background work", lambda: not storm.hurry() and not books.unfinished())
    orders, refunds = books.audit()
    print(f"with resumers: {dict(storm.counts)}, {orders} orders, {refunds} refunds, nothing left for an operator")
    assert orders
    assert storm.counts["interrupted purchases"]


@pytest.mark.parametrize("storm", ["without_resumer"], indirect=True)
def test_control_without_the_resumer_loses_orders(storm, books):
    # By this age of its function, a payment's webhooks have come. The payment's own age would also match one that is
    # being fulfilled late. A short run continues until a kill has left such a payment.
    stuck = """payments WHERE state = 'paid'
        AND id IN (SELECT key FROM claimlock_unfinished WHERE age > interval '10 s')"""
    with storm.raging():
        while storm.counts["kills"] < KILLS / 5 or not books.count(stuck):
            assert storm.counts["kills"] < KILLS + 200, "no kill interrupted an order"
            storm.kill()
    eventually("the check", lambda: not storm.hurry())
    lost = books.lost() & set(books.column(f"SELECT id FROM {stuck}"))
    print(f"without resumers: {dict(storm.counts)}, {len(lost)} charges without an order or a refund")
    assert lost
