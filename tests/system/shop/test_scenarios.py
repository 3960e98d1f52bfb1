"""The outcomes that docs/guides/payments.md promises. Each test runs on the Python and the TypeScript checkout."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from unittest.mock import Mock, patch

import psycopg
import pytest
import redis
import stripe
from books import BOOK, DAY, DEBIT, DECLINED, GOOD, HOUR, LAMP, POSTER, RETURN_URL, SECURE
from demo import servers
from implementations import Shop, worker
from rpc import RemoteError
from support import claimlock as cli
from support import free_port


@pytest.fixture(scope="module")
def remote(language, database_url, claimlock, outside):
    with worker(language, database_url, claimlock.endpoint, outside.port) as remote:
        yield remote


@pytest.fixture
def shop(remote, books):
    return Shop(remote, books)


@pytest.fixture
def id(shop):
    return shop.start(BOOK)


@pytest.fixture
def forget(books, redis_port):
    """Removes every trace of the claims and their steps."""

    def forget():
        books.age(40 * DAY)
        books.db.execute("SELECT claimlock_sweep()")
        assert not books.count("claimlock_effects")
        with redis.Redis("127.0.0.1", redis_port) as store:
            store.flushall()

    return forget


def together(*calls):
    with ThreadPoolExecutor(len(calls)) as threads:
        return list(threads.map(lambda call: call(), calls))


@contextmanager
def before(outside, name, event):
    """Pauses the next call of a provider's method while `event` happens."""
    original, events = getattr(outside, name), [event]

    def paused(*arguments):
        if events:
            events.pop()()
        return original(*arguments)

    with patch.object(outside, name, paused):
        yield
    assert not events


def broken(outside, name, behaviour=TimeoutError):
    return patch.object(outside, name, side_effect=behaviour)


def test_handler_return_url_webhook_and_check_race(shop, books, outside, id):
    outside.confirm(id, GOOD, RETURN_URL)
    books.age(2)
    # All four have found the row open before any of them continues.
    barrier, read = threading.Barrier(4, timeout=60), outside.read
    with patch.object(outside, "read", lambda id: (barrier.wait(), read(id))[1]):
        seen = together(lambda: shop.pay(id), lambda: shop.settle(id), lambda: shop.settle(id), shop.check)
    assert set(seen[:3]) <= {"paid", "ordered"}
    assert shop.outcome() == (1, 0)


def test_two_tabs_create_and_pay(shop, books, outside):
    barrier, create = threading.Barrier(2, timeout=60), outside.create
    with patch.object(outside, "create", lambda cents: (barrier.wait(), create(cents))[1]):
        together(*[lambda: shop.pay(shop.start(BOOK))] * 2)
    [orphan] = [each["id"] for each in books.ledger()["payments"] if not each["charges"]]
    with pytest.raises(RemoteError, match="UnknownPayment"):
        shop.pay(orphan)
    assert shop.outcome() == (1, 0)


def test_cart_changes_while_a_worker_is_paused(shop, books, outside, id):
    with before(outside, "confirm", lambda: shop.pay(shop.start(LAMP))):
        assert shop.pay(id) == "canceled"
    assert shop.outcome() == (1, 0)
    assert books.column("SELECT quote FROM payments WHERE state = 'ordered'") == [LAMP]


@pytest.mark.parametrize("method", [GOOD, DEBIT])
def test_payment_overtakes_a_cart_change(shop, books, outside, id, method):
    with before(outside, "cancel", lambda: outside.confirm(id, method, RETURN_URL)):
        assert shop.remote.start("ann", "cart", LAMP)["quote"] == BOOK
    books.bank(id, "approve")
    assert shop.outcome() == (1, 0)


def test_same_quote_keeps_its_payment(shop):
    quote = BOOK | {"lines": ["book"]}
    assert shop.start(quote) == shop.start(quote)


def test_decline_then_another_card_then_a_reload(shop, id):
    assert [shop.pay(id, card) for card in (DECLINED, GOOD, GOOD)] == ["unpaid", "ordered", "ordered"]
    assert shop.outcome() == (1, 0)


@pytest.mark.parametrize(("minutes", "orders"), [(5 * HOUR, 1), (2 * DAY, 0)])
def test_challenge_is_completed_late_without_a_webhook(shop, books, id, minutes, orders):
    assert shop.pay(id, SECURE) == shop.settle(id) == "needs_action"
    shop.wait(minutes)
    assert not books.alerts()
    books.bank(id, "approve")
    assert shop.outcome() == (orders, 0)


@pytest.mark.parametrize(("answer", "status"), [("approve", "ordered"), ("refuse", "canceled")])
def test_debit_ends_after_ten_days(shop, books, id, answer, status):
    assert shop.pay(id, DEBIT) == shop.pay(id, GOOD) == "processing"
    shop.wait(DAY, 4 * DAY, 5 * DAY)
    assert not books.alerts()
    books.bank(id, answer)
    shop.wait(DAY)
    assert books.column("SELECT state FROM payments") == [status]
    assert shop.pay(shop.start(BOOK)) == "ordered"
    assert shop.outcome() == (1, 0)


@pytest.mark.parametrize(
    ("action", "days", "is_replaced"),
    [
        ("oxxo_display_details", 19, False),
        ("boleto_display_details", 19, False),
        ("konbini_display_details", 13, True),
        ("multibanco_display_details", 13, True),
        ("verify_with_microdeposits", 13, True),
        ("display_bank_transfer_instructions", 13, True),
    ],
)
def test_slow_method_outlasts_a_day(shop, books, id, action, days, is_replaced):
    changed = shop.start(BOOK, "changed")
    for each in (id, changed):
        shop.pay(each, f"pm_action_{action}")
    assert (shop.start(LAMP, "changed") != changed) == is_replaced
    shop.wait(2 * DAY, (days - 2) * DAY)
    assert not books.alerts()
    for each in (id, changed):
        books.bank(each, "approve")
    assert shop.outcome() == (1 if is_replaced else 2, 0)


def test_transfer_never_arrives(shop, books, id):
    assert shop.pay(id, "pm_action_display_bank_transfer_instructions") == "needs_days"
    shop.wait(15 * DAY)
    assert books.audit() == (0, 0)


def test_replay_after_the_sweep_or_under_another_scope_or_key(shop, forget, id):
    shop.pay(id)
    shop.remote.fulfil("ann", id, id)
    shop.remote.fulfil("shop:payments", f"event-{id}", id)
    forget()
    assert shop.settle(id) == "ordered"
    shop.remote.fulfil("shop:payments", id, id)
    assert shop.outcome() == (1, 0)


def test_refunded_before_the_first_webhook(shop, outside, id):
    outside.confirm(id, GOOD, RETURN_URL)
    outside.refund(id, f"by-hand-{id}")
    assert outside.intents.retrieve(id).status == "succeeded"
    assert (shop.settle(id), shop.outcome()) == ("refunded", (0, 1))


@pytest.mark.parametrize("arrives_late", [False, True])
def test_confirmation_times_out_and_the_buyer_leaves(shop, books, outside, id, arrives_late):
    with broken(outside, "confirm"), pytest.raises(RemoteError, match="TimeoutError"):
        shop.pay(id)
    shop.wait(3 * HOUR)
    assert not books.alerts()
    if arrives_late:
        outside.confirm(id, GOOD, RETURN_URL)
    assert shop.outcome() == (arrives_late, 0)


@pytest.mark.parametrize("is_refunded", [False, True])
def test_order_keeps_failing(shop, books, outside, id, is_refunded):
    with books.failing("orders"):
        assert shop.pay(id) == "paid"
        shop.wait(16)
        assert books.alerts() == ["claimlock"]
    if is_refunded:
        outside.refund(id, f"by-hand-{id}")
        shop.settle(id)
    assert shop.outcome() == ((0, 1) if is_refunded else (1, 0))


def test_sold_out_cart_is_payable_again_once_it_is_refunded(shop, books, outside, forget):
    id = shop.start(POSTER)
    with broken(outside, "refund"):
        assert shop.pay(id) == "sold_out"
        books.db.execute("UPDATE stock SET units = 5")
        assert shop.start(POSTER) == id
    assert shop.outcome() == (0, 1)
    assert shop.pay(id) == "released"
    assert shop.pay(shop.start(POSTER)) == "ordered"
    forget()
    shop.remote.fulfil("shop:payments", id, id)
    assert shop.outcome() == (1, 1)


@pytest.mark.parametrize(
    "refusal",
    [stripe.InvalidRequestError("", None, code="charge_disputed"), lambda *_: Mock(status="failed")],
    ids=["error", "status"],
)
def test_refused_refund_alerts_until_it_is_made_by_hand(shop, books, outside, refusal):
    id = shop.start(POSTER)
    with broken(outside.refunds, "create", refusal):
        assert shop.pay(id) == "sold_out"
        shop.wait(16, DAY)
        assert (books.alerts(), shop.start(POSTER)) == (["claimlock"], id)
    outside.refund(id, f"by-hand-{id}")
    assert (shop.settle(id), shop.outcome()) == ("released", (0, 1))


@pytest.mark.parametrize("status", ["failed", "canceled"])
@pytest.mark.parametrize(("quote", "state"), [(POSTER, "released"), (BOOK, "refunded"), (BOOK, "ordered")])
def test_refund_fails_days_later(shop, books, outside, forget, quote, state, status):
    id = shop.start(quote)
    outside.confirm(id, GOOD, RETURN_URL)
    if state != "refunded":
        shop.settle(id)
    if state != "released":
        outside.refund(id, f"by-hand-{id}")
    shop.check_refunds(id)
    assert (shop.settle(id), books.alerts()) == (state, [])
    forget()
    books.db.execute("UPDATE stock SET units = 5")
    books.fail_refund(id, status)
    shop.check_refunds(id)
    shop.wait(DAY)
    assert (shop.settle(id), books.alerts()) == (state, ["overdue"])
    assert books.column("SELECT id FROM overdue_payments WHERE has_failed_refund") == [id]
    assert ([each["refunds"] for each in books.ledger()["payments"]], books.count("orders")) == (
        [1],
        state == "ordered",
    )


def test_each_failed_refund_alerts_once(shop, books, outside):
    id = shop.start(POSTER)
    shop.pay(id)
    for number in range(2):
        books.fail_refund(id)
        shop.check_refunds(id)
        # A slow worker's read precedes the failure.
        with patch.object(outside, "count_failed_refunds", return_value=number):
            shop.check_refunds(id)
        assert books.alerts() == ["overdue"]
        outside.refund(id, f"by-hand-{number}-{id}")
        books.db.execute("UPDATE payments SET handled_refunds = failed_refunds")
        shop.check_refunds(id)
        assert not books.alerts()


def test_refund_fails_before_its_reply_is_recorded(shop, books, outside):
    def lose_reply(*arguments):
        refund(*arguments)
        raise TimeoutError

    id, refund = shop.start(POSTER), outside.refund
    with broken(outside, "refund", lose_reply):
        assert shop.pay(id) == "sold_out"
    books.fail_refund(id)
    shop.check_refunds(id)
    shop.wait(2, 4)
    assert ([each["refunds"] for each in books.ledger()["payments"]], books.alerts()) == ([1], ["overdue"])


def test_schema_upgrades_an_older_database(shop, books):
    id = shop.start(POSTER)
    shop.pay(id)
    books.db.execute("ALTER TABLE payments DROP failed_refunds CASCADE, DROP handled_refunds CASCADE")
    books.db.execute("CREATE VIEW overdue_payments AS SELECT id FROM payments WHERE state = 'open'")
    books.db.execute(servers.SCHEMA)
    assert not books.alerts()
    books.fail_refund(id)
    shop.check_refunds(id)
    assert books.alerts() == ["overdue"]


def test_refused_address_is_a_result(shop, books):
    assert shop.pay(shop.start(BOOK | {"email": "ann@example.invalid"})) == "ordered"
    assert not books.unfinished()
    assert shop.outcome() == (1, 0)


@pytest.mark.parametrize("cents", [0, -1, 49])
def test_invalid_amount_has_no_effect(shop, books, cents):
    with pytest.raises(RemoteError, match="InvalidAmount"):
        shop.start(BOOK | {"cents": cents})
    assert (books.count("payments"), books.ledger()["payments"]) == (0, [])
    assert (shop.pay(shop.start(BOOK)), shop.outcome()) == ("ordered", (1, 0))


@pytest.mark.parametrize(
    ("quote", "step", "unknown", "following"),
    [
        (BOOK, "accept", "null", "order"),
        (BOOK, "order", '"placed"', "receipt"),
        (BOOK, "receipt", "{}", "resumable:fulfil"),
        (POSTER, "refund", "false", "release"),
    ],
    ids=["accept", "order", "receipt", "refund"],
)
def test_unknown_result_keeps_the_function_listed(shop, books, quote, step, unknown, following):
    # The function stops right after the step, so that no later record can reveal a changed result.
    with books.failing("claimlock_effects", f"name <> '{following}'"):
        shop.pay(shop.start(quote))
    [known] = books.column("SELECT result FROM claimlock_effects WHERE name = %s", step)
    store = "UPDATE claimlock_effects SET result = %s WHERE name = %s"
    books.db.execute(store, [unknown, step])
    shop.wait(16)
    error = books.column("SELECT step->'last_error'->>'type' FROM claimlock_resumables")
    assert books.alerts() == ["claimlock"]
    assert error in (["claimlock.errors.UsageError"], ["ClaimlockError"])
    books.db.execute(store, [known, step])
    assert sum(shop.outcome()) == 1


def test_usage_error_is_raised(shop, books, id):
    books.db.execute("ALTER FUNCTION claimlock_open RENAME TO missing")
    try:
        with pytest.raises(RemoteError, match="claimlock schema"):
            shop.pay(id)
    finally:
        books.db.execute("ALTER FUNCTION missing RENAME TO claimlock_open")
    assert shop.outcome() == (1, 0)


def test_usage_error_within_the_function_is_raised(shop, outside, id):
    with broken(outside, "send_receipt", lambda *_: "sent"), pytest.raises(RemoteError, match="CallPending"):
        shop.pay(id)


def test_payment_has_one_order_whatever_the_code_does(shop, books, id):
    shop.pay(id)
    with pytest.raises(psycopg.errors.UniqueViolation):
        books.db.execute("INSERT INTO orders (payment) VALUES (%s)", [id])


def test_receipt_outage(shop, books, outside, id):
    with broken(outside, "send_receipt"):
        assert shop.pay(id) == "ordered"
        shop.wait(2, 4)
        assert not books.alerts()
        shop.wait(2 * HOUR)
        assert books.alerts() == ["claimlock"]
    assert shop.outcome() == (1, 0)


@pytest.fixture
def cut_off(books, outside, language, database_url):
    """A second worker, which cannot reach Claimlock."""
    nowhere = f"http://127.0.0.1:{free_port()}"
    with worker(language, database_url, nowhere, outside.port, CLAIMLOCK_CALL_TIMEOUT="1s") as remote:
        yield Shop(remote, books)


def test_claimlock_is_down(shop, cut_off, books, id):
    shop.wait(5 * HOUR)
    assert cut_off.pay(id) == "paid"
    cut_off.wait(8, 9)
    assert books.alerts() == ["overdue"]
    assert shop.outcome() == (1, 0)


@pytest.mark.parametrize("is_during_a_check", [False, True])
def test_claimlock_is_down_for_one_webhook(shop, cut_off, books, outside, id, is_during_a_check):
    def read_and_be_overtaken(_):
        with patch.object(outside, "read", read):
            webhook()
        return "processing"

    def webhook():
        books.bank(id, "approve")
        assert cut_off.settle(id) == "paid"

    read = outside.read
    shop.pay(id, DEBIT)
    with patch.object(outside, "read", read_and_be_overtaken if is_during_a_check else read):
        shop.wait(DAY)
    if not is_during_a_check:
        webhook()
    shop.check()
    assert books.audit() == (1, 0)


def test_check_is_missing(shop, books, outside, id):
    outside.confirm(id, GOOD, RETURN_URL)
    books.age(14)
    assert not books.alerts()
    books.age(3)
    assert books.alerts() == ["overdue"]
    assert shop.outcome() == (1, 0)


@pytest.mark.parametrize(
    ("lookup", "quiet_minutes", "more_minutes"),
    [(KeyError, 14, 3), (lambda _: "unpaid", 17 * HOUR, 8 * HOUR), (lambda _: "processing", 20 * DAY, 2 * DAY)],
    ids=["raises", "unpaid", "processing"],
)
def test_lookup_is_broken(shop, books, outside, id, lookup, quiet_minutes, more_minutes):
    outside.confirm(id, GOOD, RETURN_URL)
    with broken(outside, "read", lookup):
        shop.wait(quiet_minutes)
        assert not books.alerts()
        shop.wait(more_minutes)
        assert books.alerts() == ["overdue"]
    assert shop.outcome() == (1, 0)


def test_another_buyer_and_another_shop(shop, id):
    with pytest.raises(RemoteError, match="UnknownPayment"):
        shop.remote.pay("bob", id, GOOD, RETURN_URL)
    assert shop.settle("pi_foreign") is shop.check_refunds("pi_foreign") is shop.check_refunds(None) is None
    assert shop.outcome() == (0, 0)


@pytest.mark.parametrize("is_paid", [False, True])
@pytest.mark.parametrize("quote", [BOOK, LAMP], ids=["same", "changed"])
def test_another_buyer_cannot_see_cancel_or_repeat_a_payment(shop, id, quote, is_paid):
    if is_paid:
        shop.pay(id)
    with pytest.raises(RemoteError, match="UnknownPayment") as refusal:
        shop.start(quote, buyer="scheduler")
    assert id not in str(refusal.value)
    assert (shop.pay(id), shop.outcome()) == ("ordered", (1, 0))


def test_two_buyers_race_for_one_invoice(shop, outside):
    def buy(buyer):
        with suppress(RemoteError):
            return shop.remote.pay(buyer, shop.start(BOOK, "invoice:7", buyer), GOOD, RETURN_URL)

    barrier, create = threading.Barrier(2, timeout=60), outside.create
    with patch.object(outside, "create", lambda cents: (barrier.wait(), create(cents))[1]):
        assert set(together(lambda: buy("scheduler"), lambda: buy("link"))) == {"ordered", None}
    assert shop.outcome() == (1, 0)


def test_rejected_request_is_not_a_decline(shop, id):
    with pytest.raises(RemoteError, match=r"InvalidRequestError.*return_url"):
        shop.remote.pay("ann", id, GOOD, "")
    assert (shop.pay(id), shop.outcome()) == ("ordered", (1, 0))


def test_limit_stuck_order_is_refunded_by_hand_and_the_webhook_is_lost(shop, books, outside, id):
    with books.failing("orders"):
        shop.pay(id)
    outside.refund(id, f"by-hand-{id}")
    with pytest.raises(AssertionError, match="the charges and the orders differ"):
        shop.outcome()
    assert books.count("orders") == 1


def test_stuck_order_is_ended_before_a_refund_by_hand(shop, books, outside, id, database_url):
    with books.failing("orders"):
        shop.pay(id)
    [function] = books.column("SELECT id FROM claimlock_unfinished")
    options = ["--result", "null", "--reason", "refund", "--yes", "--steps-database-url", database_url]
    ended = cli("steps", "end", function, *options)
    assert ended.returncode == 0, ended.stderr
    outside.refund(id, f"by-hand-{id}")
    shop.wait(2, 4, 8)
    assert (books.count("orders"), books.alerts()) == (0, [])
    assert (shop.settle(id), shop.outcome()) == ("refunded", (0, 1))
