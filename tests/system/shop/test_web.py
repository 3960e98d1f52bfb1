"""The Django shop under Gunicorn: its forms, webhook, metric and alerts."""

import json
import time
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
import requests
import stripe
from books import BOOK, DEBIT, DECLINED, GOOD, RETURN_URL
from buyer import Buyer
from demo import servers
from support import eventually, run


@pytest.fixture(scope="module")
def url(database_url, claimlock, provider_url):
    with servers.shop(database_url, claimlock.endpoint, provider_url) as shop:
        servers.send_webhooks(provider_url, f"{shop.url}/webhook")
        yield shop.url


@pytest.fixture
def ann(url, books):
    with Buyer(url) as buyer:
        yield buyer


def id_of(form):
    return form.url.rpartition("/")[2]


def finished(books):
    eventually("the fulfilment", lambda: not books.unfinished())
    return books.audit()


def test_fresh_csrf_token_pays_the_same_order(ann, books):
    first = ann.check_out()
    second = ann.check_out()
    assert first.url == second.url
    assert first.text != second.text
    assert "declined. Try another" in ann.pay(first, DECLINED).text
    ann.pay(first)
    assert finished(books) == (1, 0)
    assert "Your order is placed" in ann.pay(second).text
    assert finished(books) == (1, 0)


def test_missing_csrf_token_and_another_user(ann, books, url):
    form = ann.check_out()
    assert ann.post(form.url, {"payment_method": GOOD}).status_code == 403
    with Buyer(url) as bob:
        own = bob.check_out()
        own.url = form.url
        assert bob.pay(own).status_code == bob.get(form.url).status_code == 404
    assert [each["charges"] for each in books.ledger()["payments"]] == [0, 0]


def test_form_cannot_name_another_buyers_cart(ann, books, url):
    form = ann.check_out()
    [cart] = books.column("SELECT cart FROM payments")
    with Buyer(url) as bob:
        assert bob.submit(bob.get(url), cart=cart, item="lamp", email="bob@example.com").status_code == 400
        bob.pay(bob.check_out("lamp"))
    ann.pay(form)
    assert finished(books) == (2, 0)


def test_restocked_item_is_bought_from_the_old_tab(ann, books, url):
    old_tab = ann.get(url)
    ann.pay(ann.check_out("poster"))
    assert finished(books) == (0, 1)
    ann.pay(ann.check_out())
    books.db.execute("UPDATE stock SET units = 5")
    ann.pay(ann.submit(old_tab, item="poster", email="ann@example.com"))
    ann.pay(ann.check_out())
    assert finished(books) == (3, 1)
    page = ann.get(f"{url}/orders").text
    assert (page.count("<span>Order "), page.count("Sold out"), page.count(">Poster<")) == (3, 1, 2)


@pytest.mark.parametrize("action", ["oxxo_display_details", "konbini_display_details"])
def test_page_links_to_the_voucher(ann, provider_url, action):
    form = ann.check_out()
    assert f'{provider_url}/fake/bank/{id_of(form)}">Show the instr' in ann.pay(form, f"pm_action_{action}").text


@pytest.mark.parametrize(
    ("status", "message"),
    [(422, "Invalid `from` field."), (500, "Invalid `to` field."), (302, ""), (401, ""), (403, ""), (429, "")],
)
def test_other_refusal_of_a_receipt_is_an_error(outside, status, message):
    response = Mock(status_code=status, text=message, json=lambda: {"message": message})
    with patch("requests.post", return_value=response), pytest.raises(RuntimeError):
        outside.send_receipt("pi_1", BOOK, "reference")


def test_bad_input(ann, books, url):
    assert ann.check_out("unicorn").status_code == 400
    books.db.execute("UPDATE stock SET cents = 0 WHERE item = 'lamp'")
    assert "cannot take a payment" in ann.check_out("lamp").text
    form = ann.check_out()
    assert ann.pay(form, "").status_code == 400
    rejected = ann.pay(form, "pm_deleted")
    assert (rejected.status_code, "safe to try" in rejected.text) == (500, True)
    ann.pay(form)
    assert finished(books) == (1, 0)


def test_webhook_finishes_a_debit(ann, books):
    form = ann.check_out()
    assert "processing" in ann.pay(form, DEBIT).text
    books.db.execute("UPDATE payments SET check_at = now() + interval '1 hour'")
    books.bank(id_of(form), "approve")
    assert finished(books) == (1, 0)


def test_webhook_reports_a_refund(ann, books, outside):
    id = id_of(ann.check_out())
    with books.failing("orders"):
        outside.confirm(id, GOOD, RETURN_URL)
        eventually("its acceptance", lambda: books.count("payments WHERE state = 'paid'"))
        outside.refund(id, f"by-hand-{id}")
        eventually("the refund", lambda: books.count("payments WHERE state = 'refunded'"))
    assert finished(books) == (0, 1)


@pytest.mark.parametrize("event", ["refund.failed", "refund.updated", "charge.refund.updated"])
def test_webhook_reports_a_failed_refund(ann, books, url, event):
    form = ann.check_out("poster")
    ann.pay(form)
    assert finished(books) == (0, 1)
    books.fail_refund(id_of(form), event=event)
    eventually("the alert", lambda: "\nshop_overdue_payments 1\n" in ann.get(f"{url}/metrics").text)
    assert books.column("SELECT state FROM payments") == ["released"]


@pytest.mark.parametrize(
    ("secret", "age", "status"),
    [(servers.WEBHOOK_SECRET, 0, 200), (servers.WEBHOOK_SECRET, 600, 400), ("x", 0, 400)],
    ids=["valid", "old", "wrong"],
)
def test_webhook_is_verified_and_its_content_is_not_trusted(ann, books, url, secret, age, status):
    intent = {"id": id_of(ann.check_out()), "status": "succeeded"}
    body = json.dumps({"object": "event", "type": "payment_intent.succeeded", "data": {"object": intent}})
    signature = stripe.WebhookSignature.generate_signature_header(body, secret, int(time.time()) - age)
    assert requests.post(f"{url}/webhook", body, headers={"Stripe-Signature": signature}).status_code == status
    assert books.column("SELECT state FROM payments") == ["open"]


def test_metric_counts_overdue_payments(ann, books, url):
    ann.pay(ann.check_out(), DEBIT)
    assert "\nshop_overdue_payments 0\n" in ann.get(f"{url}/metrics").text
    books.db.execute("UPDATE payments SET created_at = now() - interval '22 days'")
    assert "\nshop_overdue_payments 1\n" in ann.get(f"{url}/metrics").text


def test_alert_rules():
    run("promtool", "check", "rules", servers.DIRECTORY / "webshop/alerts.yaml")
    run("promtool", "test", "rules", Path(__file__).with_name("alerts_test.yaml"))
