"""One payment object for each cart. It may be paid on the server, in the browser, or days later.

This module has the whole pattern, and depends on no provider. docs/guides/payments.md explains it.
"""

import json
import logging
from collections.abc import Callable
from datetime import timedelta
from typing import Literal, Protocol, TypedDict

from django.db import connection, transaction
from django.db.models import F
from django.db.models.functions import Least, Now
from django.utils import timezone

from claimlock import NOT_FOUND, Claimlock, ClaimlockError, Request, Resumable, Steps, UsageError

from .models import REPLACEABLE, Order, Payment, Stock

ProviderStatus = Literal["unpaid", "needs_action", "needs_days", "processing", "paid", "canceled", "refunded"]
# The statuses in which a payment can be cancelled, each with the age at which the check does so.
EXPIRY = {"unpaid": timedelta(days=1), "needs_action": timedelta(days=1), "needs_days": timedelta(days=14)}
# Half of the 24 hours for which the payment and mail providers keep an idempotency key.
RESEND_WITHIN = 12 * 3600
TEMPORARY_ERRORS = ("IN_FLIGHT", "UNAVAILABLE", "DEADLINE_EXCEEDED", "QUOTA", "LOST", "NOT_STORED")

log = logging.getLogger(__name__)


class Quote(TypedDict):
    item: str
    cents: int
    email: str


class Provider(Protocol):
    """Its payment must succeed at most once, and never after it is cancelled. Only `read` decides an outcome."""

    def create(self, cents: int) -> str: ...
    def read(self, id: str) -> ProviderStatus: ...
    def confirm(self, id: str, method: str, return_url: str) -> None: ...
    def cancel(self, id: str) -> None: ...
    def refund(self, id: str, reference: str) -> Literal[True]:
        """Raises if the refund is refused, so that an operator learns of it."""

    def count_failed_refunds(self, id: str) -> int: ...


class Mailer(Protocol):
    def send_receipt(self, id: str, quote: Quote, reference: str) -> bool:
        """Returns False if the address is refused, because neither a retry nor an operator can change that."""


class UnknownPayment(Exception):
    """The payment does not exist, or is another buyer's."""


class InvalidAmount(Exception):
    """The amount cannot be charged, so no payment was created."""


class Checkout:
    """Background work starts `delay` seconds after the last event."""

    def __init__(
        self, client: Claimlock, provider: Provider, mailer: Mailer, *, delay: float = 60, lease: float = 30
    ) -> None:
        self.client, self.provider, self.mailer = client, provider, mailer
        self.delay, self.lease = timedelta(seconds=delay), lease
        self.fulfilment: Resumable[str, None] = Resumable("fulfil", self.fulfil, delay=delay)

    def start(self, buyer: str, cart: str, quote: Quote) -> Payment:
        """Returns the cart's payment. Show its quote, which is an earlier one if that could not be cancelled.

        `cart` is unique among all buyers. The caller must have checked that it is this buyer's.
        """
        refuse_transaction()
        quote = json.loads(json.dumps(quote))  # As it is stored, or a tuple would count as a change.
        live = Payment.objects.exclude(state__in=REPLACEABLE)
        while True:
            payment = live.filter(cart=cart).first()
            if payment is None:
                if quote["cents"] <= 0:
                    raise InvalidAmount(quote["cents"])
                # After a crash or a lost race, nobody learns this ID, so nobody can pay it.
                id = self.provider.create(quote["cents"])
                row = {"id": id, "buyer": buyer, "quote": quote, "check_at": Now() + self.delay}
                payment, is_new = live.get_or_create(cart=cart, defaults=row)
                if is_new:
                    return payment
            if payment.buyer != buyer:
                raise UnknownPayment(f"cart {cart} has another buyer's payment")
            if self.settle(payment.id, cancel=payment.quote != quote) not in REPLACEABLE:
                return payment

    def pay(self, buyer: str, id: str, method: str, return_url: str) -> str | None:
        """Confirms on the server. The form carries the ID, so a stale tab cannot pay a price that it has not shown."""
        refuse_transaction()
        if self.owned(buyer, id).state == "open":
            self.provider.confirm(id, method, return_url)
        return self.settle(id)

    def settle(self, id: str, cancel: bool = False) -> str | None:
        """The only way to an order. Returns the status to show, or None if the payment is not this shop's."""
        row = Payment.objects.filter(id=id)
        payment = row.first()
        if payment is None or payment.state not in ("open", "paid", "sold_out"):
            return payment.state if payment else None
        status = self.provider.read(id)  # Before the claim, which would store "unpaid" for ever.
        if cancel and status in EXPIRY:
            self.provider.cancel(id)
            status = self.provider.read(id)  # The buyer may have been faster.
        if status in ("canceled", "refunded"):
            row.filter(state__in=("open", "paid")).update(state=status)
            move(id, "sold_out", "released")  # For a refund that was made by hand.
        elif status == "paid":
            # If the claim fails, the next check must try again, however far it has backed off.
            row.filter(is_charged=False).update(is_charged=True, check_at=Least("check_at", Now()))
            # No user has this scope, so no Idempotency-Key header can occupy the key.
            request = Request(
                id, scope="shop:payments", operation="fulfil", lease=self.lease, on_lease_over="take_over"
            )
            try:
                self.client.idempotent(request, lambda claim: self.fulfilment.run(claim, connection, id))
            except ClaimlockError as error:
                if error.kind not in TEMPORARY_ERRORS or isinstance(error.__cause__, UsageError):
                    raise  # Background work would fail in the same way.
                log.warning("payment %s is unfinished, and background work will try again: %r", id, error)
        state: str = row.get().state
        return status if state == "open" else state

    def check_refunds(self, id: str) -> None:
        """Call it when a refund changes, which can be weeks later. A failure alerts, and is left to an operator.

        Another refund would go to the same card or account, and the cart may have been paid again, so the state stays.
        """
        row = Payment.objects.filter(id=id)
        if row.exists():
            count = self.provider.count_failed_refunds(id)
            row.filter(failed_refunds__lt=count).update(failed_refunds=count)

    def check(self) -> None:
        """Call it every `delay` seconds. It replaces lost webhooks, and cancels the payments that have expired."""
        for id, created_at in Payment.objects.filter(state="open", check_at__lt=Now()).values_list("id", "created_at"):
            age = timezone.now() - created_at
            try:
                status = self.settle(id)
                if status in EXPIRY and age > EXPIRY[status]:
                    self.settle(id, cancel=True)
                elif status in EXPIRY or status == "processing":
                    # Only these back off. Any other payment that stays open becomes overdue, and alerts.
                    wait = min(age, timedelta(hours=6))
                    Payment.objects.filter(id=id, is_charged=False).update(check_at=Now() + wait)
            except Exception:
                log.exception("cannot check payment %s", id)

    def fulfil(self, steps: Steps, id: str) -> None:
        # This hands the payment from `check` to the resumer. Unlike a step's record, the state is never deleted.
        if write(steps, "accept", lambda: move(id, "open", "paid"), (True, False)):
            self.deliver(steps, id)

    def deliver(self, steps: Steps, id: str) -> None:
        """Unfinished functions depend on these steps. Keep their names and results, and add a new one last."""
        outcome = write(steps, "order", lambda: create_order(id), ("ordered", "sold_out", "skipped"))
        if outcome == "ordered":
            quote = Payment.objects.get(id=id).quote
            was_sent = steps.call_once(
                connection,
                "receipt",
                run=lambda reference: self.mailer.send_receipt(id, quote, reference),
                recover=lambda _: NOT_FOUND,
                resend_within=RESEND_WITHIN,
            )
            if not checked(was_sent, (True, False)):
                log.warning("payment %s gets no receipt, because its address was refused", id)
        elif outcome == "sold_out":
            was_refunded = steps.call_once(
                connection,
                "refund",
                run=lambda reference: self.provider.refund(id, reference),
                recover=lambda _: self.provider.read(id) == "refunded" or NOT_FOUND,
                resend_within=RESEND_WITHIN,
            )
            checked(was_refunded, (True,))
            write(steps, "release", lambda: move(id, "sold_out", "released"), (True, False))

    def owned(self, buyer: str, id: str) -> Payment:
        payment = Payment.objects.filter(id=id, buyer=buyer).first()
        if payment is None:
            raise UnknownPayment(id)
        return payment


def refuse_transaction() -> None:
    """A rollback would erase the row of a payment that has been charged, and nothing would alert."""
    if not transaction.get_autocommit():
        raise UsageError("call the checkout outside any transaction; under ATOMIC_REQUESTS, use non_atomic_requests")


def write[T](steps: Steps, name: str, work: Callable[[], T], results: tuple[T, ...]) -> T:
    """Commits the ORM's writes in `work` together with the step's record. Another database would not be protected."""
    with transaction.atomic():
        return checked(steps.once(connection, name, lambda _: work()), results)


def checked[T](result: T, known: tuple[T, ...]) -> T:
    """A stored result may come from other code, or from an operator. An unknown one must not end the function."""
    if result not in known:
        raise UsageError(f"a step has the result {result!r}, but this code knows only {known}")
    return result


def move(id: str, old: str, new: str) -> bool:
    return Payment.objects.filter(id=id, state=old).update(state=new) == 1


def create_order(id: str) -> str:
    """Returns "sold_out" as a result, because an exception would mean "try again"."""
    payment = Payment.objects.select_for_update().get(id=id)
    if payment.state != "paid":  # It has been refunded since it was accepted.
        return "skipped"
    is_in_stock = Stock.objects.filter(item=payment.quote["item"], units__gt=0).update(units=F("units") - 1)
    if is_in_stock:
        Order.objects.create(payment=payment)
    outcome = "ordered" if is_in_stock else "sold_out"
    move(id, "paid", outcome)
    return outcome
