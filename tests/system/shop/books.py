"""Compares the shop's database with the provider's records, and moves the database's clock."""

from contextlib import contextmanager

import requests

HOUR, DAY = 60, 1440  # In minutes.
GOOD, DECLINED = "pm_card_visa", "pm_card_chargeCustomerFail"
SECURE, DEBIT = "pm_card_threeDSecure2Required", "pm_usBankAccount_success"
RETURN_URL = "https://shop.example/return"
BOOK, LAMP, POSTER = (
    {"item": item, "cents": cents, "email": "ann@example.com"}
    for item, cents in [("book", 1200), ("lamp", 4900), ("poster", 900)]
)


class Books:
    def __init__(self, db, provider_url):
        self.db, self.provider_url = db, provider_url

    def column(self, query, *values):
        return [row[0] for row in self.db.execute(query, values)]

    def count(self, rows):
        return self.column(f"SELECT count(*) FROM {rows}")[0]

    def fake(self, path, **options):
        response = requests.post(f"{self.provider_url}/fake/{path}", allow_redirects=False, timeout=60, **options)
        response.raise_for_status()

    def bank(self, id, answer):
        """Ends a challenge or a debit."""
        self.fake(f"bank/{id}", data={"answer": answer})

    def fail_refund(self, id, status="failed", **options):
        """With `event`, the provider sends that webhook."""
        self.fake(f"refunds/{id}", data={"status": status, **options})

    def ledger(self):
        return requests.get(f"{self.provider_url}/fake/ledger", timeout=60).json()

    @contextmanager
    def failing(self, table, allowed="false"):
        self.db.execute(f"ALTER TABLE {table} ADD CONSTRAINT broken CHECK ({allowed}) NOT VALID")
        try:
            yield
        finally:
            self.db.execute(f"ALTER TABLE {table} DROP CONSTRAINT broken")

    def age(self, minutes):
        times = "SELECT attname FROM pg_attribute WHERE attrelid = %s::regclass AND atttypid = 'timestamptz'::regtype"
        for table in ("payments", "claimlock_effects", "claimlock_resumables"):
            changes = ", ".join(f"{name} = {name} - interval '{minutes} min'" for name in self.column(times, table))
            self.db.execute(f"UPDATE {table} SET {changes}")

    def alerts(self):
        """Those of the shop and of Claimlock."""
        rows = {"overdue": "overdue_payments", "claimlock": "claimlock_backlog WHERE function_age > 15 * 60"}
        return [name for name in rows if self.count(rows[name])]

    def lost(self):
        """The charges that have neither an order nor a refund."""
        kept = {each["id"] for each in self.ledger()["payments"] if each["charges"] > each["refunds"]}
        return kept - set(self.column("SELECT payment FROM orders"))

    def unfinished(self):
        tables = ["payments WHERE state IN ('open', 'paid', 'sold_out')", "claimlock_unfinished", "claimlock_pending"]
        return sum(map(self.count, tables))

    def audit(self):
        """Returns the numbers of orders and refunds, if each charge has one of them and nothing is left to do."""
        ledger = self.ledger()
        charged = [each for each in ledger["payments"] if each["charges"]]
        assert all(each["charges"] == 1 and each["refunds"] <= 1 for each in charged)
        kept = sorted((each["id"], each["cents"]) for each in charged if not each["refunds"])
        orders = "SELECT payment, (quote->'cents')::int FROM orders JOIN payments ON payments.id = payment"
        assert kept == sorted(self.db.execute(orders)), "the charges and the orders differ"
        refused = self.column("SELECT id FROM payments WHERE quote->>'email' LIKE '%%.invalid'")
        receipts = [f"Receipt for {id}" for id, _ in kept if id not in refused]
        assert receipts == sorted(message["subject"] for message in ledger["mail"])
        unreleased = "SELECT cart FROM payments WHERE id = ANY(%s) AND state <> 'released'"
        carts = self.column(unreleased, [each["id"] for each in charged])
        assert len(set(carts)) == len(carts), "a cart was charged twice"
        assert not self.unfinished()
        return len(kept), len(charged) - len(kept)
