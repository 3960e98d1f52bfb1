"""What the shop needs of Stripe's PaymentIntents, beyond what localstripe has.

localstripe has no interface for extensions, so this uses its internals, and its version is pinned.
"""

from collections import Counter
from typing import Any

from localstripe.errors import UserError  # type: ignore[import-untyped]
from localstripe.resources import (  # type: ignore[import-untyped]
    Charge,
    Event,
    PaymentIntent,
    PaymentMethod,
    Refund,
    store,
)
from localstripe.webhooks import schedule_webhook  # type: ignore[import-untyped]

DEBIT = "pm_usBankAccount_success"
SECURE = "pm_card_threeDSecure2Required"
ACTION = "pm_action_"  # Followed by a type of next_action, such as oxxo_display_details.
SECURE_CARD = {"number": "4000000000003220", "exp_month": 12, "exp_year": 2099, "cvc": "123"}

# Keep the state in memory. By default it goes to a file in /tmp, which every user and instance shares.
store.dump_to_disk = lambda: None

# The money of a failed refund returns to the shop, so its charge can be refunded again.
Charge.amount_refunded = property(
    lambda charge: sum(each.amount for each in charge.refunds._list if each.status == "succeeded")
)

retrieve = PaymentIntent._api_retrieve


def create(amount: str, currency: str) -> Any:
    if 0 < int(amount) < 50:
        raise UserError(400, "the minimum is 50 cents", {"code": "amount_too_small"})
    return PaymentIntent._api_create(amount=amount, currency=currency)


def retrieve_payable(id: str) -> Any:
    intent = retrieve(id)
    if intent.status not in ("requires_payment_method", "requires_confirmation", "requires_action"):
        raise UserError(400, f"{id} is {intent.status}", {"code": "payment_intent_unexpected_state"})
    return intent


def confirm(bank_url: str, id: str, payment_method: str, return_url: str = "") -> Any:
    intent = retrieve_payable(id)
    if not return_url:
        raise UserError(400, "return_url is required, because some payment methods redirect")
    if payment_method == SECURE or payment_method.startswith(ACTION):
        method = PaymentMethod(type="card", card=dict(SECURE_CARD))
    else:
        method = PaymentMethod._api_retrieve("pm_card_visa" if payment_method == DEBIT else payment_method)
    intent.payment_method, intent.latest_charge, intent.next_action = method.id, None, None
    if payment_method == DEBIT:
        # A new charge is pending, so the intent is "processing" until `decide`.
        intent.latest_charge = Charge(amount=intent.amount, currency=intent.currency, source=method.id)
        intent.latest_charge.payment_intent = id
    elif PaymentIntent._api_confirm(id).next_action:
        action = "redirect_to_url" if payment_method == SECURE else payment_method.removeprefix(ACTION)
        link = "url" if payment_method == SECURE else "hosted_voucher_url"
        intent.next_action = {"type": action, action: {link: f"{bank_url}/{id}", "return_url": return_url}}
    return intent


def decide(id: str, is_approved: bool) -> None:
    """The bank ends a challenge or a debit, if one is under way."""
    intent = retrieve(id)
    if intent.status == "requires_action":
        PaymentIntent._api_authenticate(id, intent.client_secret, is_approved)
    elif intent.status == "processing" and is_approved:
        intent.latest_charge._trigger_payment(intent._on_success)
    elif intent.status == "processing":
        intent.latest_charge._set_auth_failure()
        intent._report_async_failure()


def cancel(id: str) -> Any:
    return PaymentIntent._api_cancel(retrieve_payable(id).id)


def refund(payment_intent: str) -> Any:
    charge = retrieve(payment_intent).latest_charge
    if charge.refunded:
        raise UserError(400, f"{charge.id} has no amount left to refund", {"code": "charge_already_refunded"})
    created = Refund(payment_intent=payment_intent)
    schedule_webhook(Event("charge.refunded", charge))
    return created


def list_refunds(payment_intent: str, limit: str) -> Any:
    return Refund._api_list_all("/v1/refunds", payment_intent=payment_intent, limit=limit)


def fail_refund(id: str, status: str, event: str = "") -> Any:
    """Gives the payment's successful refund this status, and sends the event, if any."""
    [refund] = [each for each in retrieve(id).latest_charge.refunds._list if each.status == "succeeded"]
    refund.status = status
    if event:
        schedule_webhook(Event(event, refund))
    return refund


def ledger() -> list[dict[str, Any]]:
    """Every payment, with its numbers of successful charges and of refunds."""
    objects = list(store.values())
    charges = Counter(each.payment_intent for each in objects if isinstance(each, Charge) and each.paid)
    refunds = Counter(each.payment_intent for each in objects if isinstance(each, Refund))
    return [
        {"id": each.id, "cents": each.amount, "charges": charges[each.id], "refunds": refunds[each.id]}
        for each in objects
        if isinstance(each, PaymentIntent)
    ]
