"""Stripe's PaymentIntents, as the provider that checkout.py needs."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal

import stripe

# The SDK loads these large classes on first use. Here they load once, before the workers fork.
from stripe import Charge, PaymentIntent

from .checkout import InvalidAmount, ProviderStatus

# An unknown status raises KeyError, so that its payment becomes overdue and alerts.
STATUSES: dict[str, ProviderStatus] = {
    "requires_payment_method": "unpaid",
    "requires_confirmation": "unpaid",
    "processing": "processing",
    "succeeded": "paid",
    "canceled": "canceled",
}
# For the status "requires_action". Any other action, such as a bank transfer or microdeposits, may take days.
ACTIONS: dict[str, ProviderStatus] = {
    "redirect_to_url": "needs_action",
    "use_stripe_sdk": "needs_action",
    # These vouchers cannot be cancelled until they have expired.
    "boleto_display_details": "processing",
    "oxxo_display_details": "processing",
}


class StripePayments:
    def __init__(self, api_url: str, api_key: str) -> None:
        http = stripe.RequestsClient(timeout=20)
        client = stripe.StripeClient(api_key, base_addresses={"api": api_url}, http_client=http, max_network_retries=0)
        self.intents, self.refunds = client.v1.payment_intents, client.v1.refunds

    def create(self, cents: int) -> str:
        try:
            return self.intents.create({"amount": cents, "currency": "usd"}).id
        except stripe.InvalidRequestError as error:
            if error.param == "amount" or error.code in ("amount_too_small", "amount_too_large"):
                raise InvalidAmount(cents) from error
            raise

    def read(self, id: str) -> ProviderStatus:
        intent: PaymentIntent = self.intents.retrieve(id, {"expand": ["latest_charge"]})
        # A refunded payment still has the status "succeeded".
        if isinstance(intent.latest_charge, Charge) and intent.latest_charge.refunded:
            return "refunded"
        if intent.status == "requires_action" and intent.next_action:
            return ACTIONS.get(intent.next_action.type, "needs_days")
        return STATUSES[intent.status]

    def confirm(self, id: str, method: str, return_url: str) -> None:
        with outcome_left_to_read():
            self.intents.confirm(id, {"payment_method": method, "return_url": return_url})

    def cancel(self, id: str) -> None:
        with outcome_left_to_read():
            self.intents.cancel(id)

    def refund(self, id: str, reference: str) -> Literal[True]:
        refund = self.refunds.create({"payment_intent": id}, {"idempotency_key": reference})
        if refund.status not in ("succeeded", "pending"):
            raise RuntimeError(f"refund {refund.id} of payment {id} has the status {refund.status}")
        return True

    def count_failed_refunds(self, id: str) -> int:
        refunds = self.refunds.list({"payment_intent": id, "limit": 100}).auto_paging_iter()
        return sum(refund.status in ("failed", "canceled") for refund in refunds)

    def action_url(self, id: str) -> str | None:
        """The bank's page for 3-D Secure, or Stripe's page with a voucher or other instructions."""
        action = self.intents.retrieve(id).next_action
        details = getattr(action, action.type, None) if action else None
        names = ("url", "hosted_voucher_url", "hosted_instructions_url", "hosted_verification_url")
        return next(filter(None, (getattr(details, name, None) for name in names)), None)


@contextmanager
def outcome_left_to_read() -> Iterator[None]:
    """Ignores a decline, and a payment that has moved on. Any other 400 is a mistake in the request, so it raises."""
    try:
        yield
    except stripe.CardError:
        pass
    except stripe.InvalidRequestError as error:
        if error.code != "payment_intent_unexpected_state":
            raise
