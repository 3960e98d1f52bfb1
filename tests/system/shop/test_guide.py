"""The code in docs/guides/payments.md is quoted from the shop, except for one variant, which runs here."""

import inspect
import re
from unittest.mock import Mock
from uuid import uuid4

import orm
import pytest
from books import BOOK, GOOD, LAMP
from django.db import connection, transaction
from support import ROOT
from webshop import checkout

from claimlock import NOT_FOUND, Claimlock, UsageError

BLOCKS = re.findall(r"```python\n(.*?)```", (ROOT / "docs/guides/payments.md").read_text(), re.DOTALL)
[VARIANT] = [block for block in BLOCKS if block.startswith("class ")]


@pytest.mark.parametrize("block", [block for block in BLOCKS if block != VARIANT], ids=lambda block: block.split()[0])
def test_quotation(block):
    assert " ".join(block.split()) in " ".join(inspect.getsource(checkout).split())


class Approvals:
    """A provider that cannot cancel, behind the adapter that the guide describes."""

    def __init__(self, books):
        self.books, self.statuses, self.captures = books, {}, {}
        self.before_capture, self.accepts = [], True

    def create(self, cents):
        self.statuses[id := uuid4().hex] = "unpaid"
        return id

    def approve(self, id):
        self.statuses[id] = "paid"

    def cancel(self, id):
        checkout.move(id, "open", "canceled")

    def read(self, id):
        is_canceled = self.books.column("SELECT state FROM payments WHERE id = %s", id) == ["canceled"]
        return "canceled" if is_canceled else self.statuses[id]

    def capture(self, id, reference):
        if self.before_capture:
            self.before_capture.pop()()
        return self.captures.setdefault(id, self.accepts)

    def find_capture(self, id):
        return self.captures.get(id, NOT_FOUND)


@pytest.fixture
def shop(database_url, claimlock, books):
    names = dict(vars(checkout))
    exec(VARIANT, names)
    orm.connect(database_url)
    with Claimlock(claimlock.endpoint) as client:
        mailer = Mock(**{"send_receipt.return_value": True})
        yield names["CapturingCheckout"](client, Approvals(books), mailer)
    connection.close()


def buy(shop, quote):
    id = shop.start("ann", "cart", quote).id
    shop.provider.approve(id)
    return shop.settle(id)


def ordered_items(shop, books):
    books.age(2)
    shop.fulfilment.resume(connection)
    captured = [id for id, is_captured in shop.provider.captures.items() if is_captured]
    assert captured == books.column("SELECT payment FROM orders")
    assert not books.unfinished()
    return books.column("SELECT quote->>'item' FROM payments WHERE state = 'ordered'")


def test_worker_wakes_after_the_row_is_cancelled(shop, books):
    old = shop.start("ann", "cart", BOOK).id
    assert buy(shop, LAMP) == "ordered"
    request = checkout.Request(old, on_lease_over="take_over")
    shop.client.idempotent(request, lambda claim: shop.fulfilment.run(claim, connection, old))
    assert ordered_items(shop, books) == ["lamp"]


def test_cart_changes_during_the_capture(shop, books):
    shop.provider.before_capture.append(lambda: buy(shop, LAMP))
    assert buy(shop, BOOK) == "ordered"
    assert ordered_items(shop, books) == ["book"]


def test_capture_is_declined(shop, books):
    shop.provider.accepts = False
    assert buy(shop, BOOK) == "canceled"
    shop.provider.accepts = True
    assert buy(shop, BOOK) == "ordered"
    assert ordered_items(shop, books) == ["book"]


def test_transaction_is_refused_before_any_charge(shop, books, caplog):
    id = shop.start("ann", "cart", BOOK).id
    shop.provider.approve(id)
    for call, *arguments in [(shop.start, "ann", "new", BOOK), (shop.pay, "ann", id, GOOD, ""), (shop.settle, id)]:
        with pytest.raises(UsageError, match="non_atomic_requests"), transaction.atomic():
            call(*arguments)
    assert "background" not in caplog.text
    assert (shop.settle(id), ordered_items(shop, books)) == ("ordered", ["book"])


def test_capture_times_out(shop, books):
    shop.provider.before_capture.append(Mock(side_effect=TimeoutError))
    assert buy(shop, BOOK) == "paid"
    assert ordered_items(shop, books) == ["book"]
