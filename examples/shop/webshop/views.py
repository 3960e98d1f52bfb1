"""The pages. Each identifies the buyer, calls the checkout, and renders the payment's row."""

from uuid import uuid4

import stripe
from django import forms
from django.db import connection
from django.db.transaction import non_atomic_requests
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseBadRequest
from django.shortcuts import redirect, render
from django.urls import path
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST

from .checkout import InvalidAmount, Quote, UnknownPayment
from .models import Payment, Stock
from .services import WEBHOOK_SECRET, checkout, provider


class CartForm(forms.Form):
    cart = forms.IntegerField(min_value=0, max_value=10**9)
    item = forms.CharField()
    email = forms.EmailField()


def buyer_of(request: HttpRequest) -> str:
    """Every visitor is a guest. With accounts, use the user's ID."""
    return str(request.session.setdefault("buyer", uuid4().hex))


def dollars(cents: int) -> str:
    return f"${cents / 100:.2f}"


@non_atomic_requests
def catalog(request: HttpRequest) -> HttpResponse:
    buyer, form = buyer_of(request), CartForm(request.POST or None)
    prices = dict(Stock.objects.order_by("item").values_list("item", "cents"))
    problem = "Choose an item, and enter a valid email address."
    if form.is_valid() and (item := form.cleaned_data["item"]) in prices:
        # The form only chooses among this buyer's carts. With baskets, look the basket up by its ID and its owner.
        cart = f"{buyer}:{form.cleaned_data['cart']}"
        quote = Quote(item=item, cents=prices[item], email=form.cleaned_data["email"])
        try:
            return redirect("payment", checkout().start(buyer, cart, quote).id)
        except InvalidAmount:
            problem = "We cannot take a payment of this amount."
    # A cart's number is that of the purchases before it, so two tabs share one.
    purchases = Payment.objects.filter(buyer=buyer).exclude(state__in=("open", "canceled")).values("cart").distinct()
    items = {item: dollars(cents) for item, cents in prices.items()}
    context = {"cart": purchases.count(), "items": items, "problem": form.is_bound and problem}
    return render(request, "catalog.html", context, status=400 if form.is_bound else 200)


@non_atomic_requests
def payment(request: HttpRequest, id: str) -> HttpResponse:
    """The payment form, its handler, and the return URL."""
    shop, buyer = checkout(), buyer_of(request)
    try:
        quote = shop.owned(buyer, id).quote
    except UnknownPayment:
        raise Http404 from None
    if request.method == "POST":
        if not (method := request.POST.get("payment_method")):
            return HttpResponseBadRequest("The form has no payment method.")
        return_url = request.build_absolute_uri(f"{request.path}?tried")
        shop.pay(buyer, id, method, return_url)
        return redirect(return_url)
    status = shop.settle(id)
    context = {"status": status, "quote": quote, "price": dollars(quote["cents"]), "was_tried": "tried" in request.GET}
    if status in ("needs_action", "needs_days", "processing"):
        context["action_url"] = provider.action_url(id)
    return render(request, "payment.html", context)


def orders(request: HttpRequest) -> HttpResponse:
    payments = Payment.objects.filter(buyer=buyer_of(request)).exclude(state="canceled").order_by("-created_at")
    rows = payments.values_list("id", "quote__item", "state", "order")
    is_waiting = any(state in ("open", "paid") for _, _, state, _ in rows)
    return render(request, "orders.html", {"rows": rows, "is_waiting": is_waiting})


@non_atomic_requests
@csrf_exempt
@require_POST
def webhook(request: HttpRequest) -> HttpResponse:
    """An event only says which payment to read, so events may be repeated, reordered or lost."""
    try:
        event = stripe.Webhook.construct_event(request.body, request.headers.get("Stripe-Signature"), WEBHOOK_SECRET)
    except ValueError, stripe.SignatureVerificationError:
        return HttpResponseBadRequest("The signature or the body is invalid.")
    if event.type.startswith("payment_intent."):
        checkout().settle(event.data.object["id"])
    elif event.type == "charge.refunded":
        checkout().settle(event.data.object["payment_intent"])
    elif event.type in ("refund.failed", "refund.updated", "charge.refund.updated"):
        checkout().check_refunds(event.data.object["payment_intent"])
    return HttpResponse()


def metrics(_request: HttpRequest) -> HttpResponse:
    """For alerts.yaml. Let only Prometheus reach it."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM overdue_payments")
        [(count,)] = cursor.fetchall()
    text = f"# TYPE shop_overdue_payments gauge\nshop_overdue_payments {count}\n"
    return HttpResponse(text, content_type="text/plain; version=0.0.4")


urlpatterns = [
    path("", catalog, name="catalog"),
    path("payments/<slug:id>", payment, name="payment"),
    path("orders", orders, name="orders"),
    path("webhook", webhook),
    path("metrics", metrics),
]
