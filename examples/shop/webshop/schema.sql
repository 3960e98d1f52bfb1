-- Apply this after the output of `claimlock schema`. It is safe to apply again, which adds what an older copy lacks.

CREATE TABLE IF NOT EXISTS payments (
  id text PRIMARY KEY,  -- the provider's
  buyer text NOT NULL,
  cart text NOT NULL,   -- names one purchase among those of all buyers, and is never reused
  quote jsonb NOT NULL, -- what is bought, and at what price; never changed
  -- open -> paid -> ordered or sold_out. Before it is ordered, it can also become canceled or refunded.
  -- sold_out -> released, once it is refunded. Its cart can then be paid again.
  state text NOT NULL DEFAULT 'open',
  created_at timestamptz NOT NULL DEFAULT now(),
  check_at timestamptz NOT NULL, -- when to read it from the provider, if it is still open
  is_charged boolean NOT NULL    -- the provider has reported it paid, so check_at is never postponed
);
-- How many refunds have failed at the provider, and how many of those an operator has dealt with.
ALTER TABLE payments ADD COLUMN IF NOT EXISTS failed_refunds int NOT NULL DEFAULT 0;
ALTER TABLE payments ADD COLUMN IF NOT EXISTS handled_refunds int NOT NULL DEFAULT 0;
CREATE UNIQUE INDEX IF NOT EXISTS payments_one_per_cart ON payments (cart) WHERE state NOT IN ('canceled', 'released');
CREATE INDEX IF NOT EXISTS payments_due ON payments (check_at) WHERE state = 'open';
CREATE INDEX IF NOT EXISTS payments_to_repay ON payments (id) WHERE failed_refunds > handled_refunds;

-- Alert on any row, because Claimlock knows nothing of a payment while it is open, or once its refund is sent.
-- A bank debit can take weeks.
CREATE OR REPLACE VIEW overdue_payments AS
SELECT
  id,
  failed_refunds > handled_refunds AS has_failed_refund
FROM payments
WHERE
  failed_refunds > handled_refunds
  OR (state = 'open' AND (check_at < now() - interval '15 minutes' OR created_at < now() - interval '21 days'));

CREATE TABLE IF NOT EXISTS stock (
  item text PRIMARY KEY,
  cents int NOT NULL,
  units int NOT NULL
);

CREATE TABLE IF NOT EXISTS orders (
  id serial PRIMARY KEY,
  payment text NOT NULL UNIQUE REFERENCES payments
);
