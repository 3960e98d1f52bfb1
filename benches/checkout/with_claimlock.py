"""Bare steps, or the same steps in a resumable function."""

import shop

import claimlock

client = claimlock.Claimlock(shop.SERVER)
pool, calls = shop.open_pool(), shop.open_pool(4)
CALL_OPTIONS = {"resend_within": 12 * 3600} if shop.VARIANT == "resend" else {}


def place_order(steps: claimlock.Claim | claimlock.Steps, _cart: object = None) -> int:
    charge = steps.call_once(
        calls,
        "charge",
        run=lambda reference: shop.charge(steps.key, reference),
        recover=lambda reference: shop.find(steps.key, reference) or claimlock.NOT_FOUND,
        **CALL_OPTIONS,
    )
    with pool.connection() as db, db.transaction():
        return steps.once(db, "order", lambda tx: shop.insert_order(tx, steps.key, charge))


function = None
if shop.VARIANT in ("resumable", "resend", "baseline-function"):
    function = claimlock.Resumable("checkout", place_order, delay=10, strict=True)
    claimlock.Resumer(calls, [function]).start()


def checkout(key: str) -> int:
    cart = {"cents": shop.CENTS}
    return client.idempotent(
        claimlock.Request(key, json=cart, on_lease_over="take_over"),
        lambda claim: function.run(claim, calls, cart) if function else place_order(claim),
    ).value
