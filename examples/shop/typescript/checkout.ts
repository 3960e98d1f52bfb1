// One payment object for each cart: the port of ../webshop/checkout.py, on the tables of ../webshop/schema.sql.
// It depends on no web framework or provider. docs/guides/payments.md explains it.
import { isDeepStrictEqual } from "node:util";
import { type Claimlock, ClaimlockError } from "@claimlock/client";
import { NOT_FOUND, Resumable, type ResumableSteps } from "@claimlock/client/effects";
import type { Pool, PoolClient } from "pg";

export type ProviderStatus = "unpaid" | "needs_action" | "needs_days" | "processing" | "paid" | "canceled" | "refunded";
export type Quote = { item: string; cents: number; email: string };
export type Payment = { id: string; buyer: string; quote: Quote; state: string };

/** Its payment must succeed at most once, and never after it is cancelled. Only `read` decides an outcome. */
export interface Provider {
  create(cents: number): Promise<string>;
  read(id: string): Promise<ProviderStatus>;
  confirm(id: string, method: string, returnUrl: string): Promise<void>;
  cancel(id: string): Promise<void>;
  /** Throws if the refund is refused, so that an operator learns of it. */
  refund(id: string, reference: string): Promise<true>;
  countFailedRefunds(id: string): Promise<number>;
}

export interface Mailer {
  /** Returns false if the address is refused, because neither a retry nor an operator can change that. */
  sendReceipt(id: string, quote: Quote, reference: string): Promise<boolean>;
}

/** The payment does not exist, or is another buyer's. */
export class UnknownPayment extends Error {}

/** The amount cannot be charged, so no payment was created. */
export class InvalidAmount extends Error {}

// Half of the 24 hours for which the payment and mail providers keep an idempotency key.
const RESEND_WITHIN = 12 * 3_600_000;
// The statuses in which a payment can be cancelled, each with the age in days at which the check does so.
const EXPIRY: Record<string, number | undefined> = { unpaid: 1, needs_action: 1, needs_days: 14 };
const TEMPORARY_ERRORS = ["IN_FLIGHT", "UNAVAILABLE", "DEADLINE_EXCEEDED", "QUOTA", "LOST", "NOT_STORED"];
// A canceled or released payment holds no money and can take none, so its cart may have another.
const IS_LIVE = "state NOT IN ('canceled', 'released')";

export class Checkout {
  readonly fulfilment: Resumable<string, void>;

  /** `calls` is a small pool that only Claimlock uses. Background work starts `delay` ms after the last event. */
  constructor(
    private readonly client: Claimlock,
    private readonly pool: Pool,
    private readonly calls: Pool,
    private readonly provider: Provider,
    private readonly mailer: Mailer,
    private readonly timing = { delay: 60_000, lease: 30_000 },
  ) {
    const options = { delay: timing.delay, parseStored: paymentId };
    this.fulfilment = new Resumable("fulfil", (steps, id: string) => this.fulfil(steps, id), options);
  }

  /**
   * Returns the cart's payment. Show its quote, which is an earlier one if that could not be cancelled.
   * `cart` is unique among all buyers. The caller must have checked that it is this buyer's.
   */
  async start(buyer: string, cart: string, quote: Quote): Promise<Payment> {
    quote = JSON.parse(JSON.stringify(quote)); // As it is stored, or a Date or an undefined would count as a change.
    for (;;) {
      const live = await this.find(`cart = $1 AND ${IS_LIVE}`, cart);
      if (live) {
        if (live.buyer !== buyer) throw new UnknownPayment(`cart ${cart} has another buyer's payment`);
        const status = await this.settle(live.id, !isDeepStrictEqual(live.quote, quote));
        if (status !== "canceled" && status !== "released") return live;
      } else {
        if (quote.cents <= 0) throw new InvalidAmount(String(quote.cents));
        // After a crash or a lost race, nobody learns this ID, so nobody can pay it.
        const id = await this.provider.create(quote.cents);
        const insert = `INSERT INTO payments (id, buyer, cart, quote, check_at, is_charged)
          VALUES ($1, $2, $3, $4, now() + $5 * interval '1 ms', false) ON CONFLICT (cart) WHERE ${IS_LIVE} DO NOTHING`;
        const { rowCount } = await this.pool.query(insert, [id, buyer, cart, quote, this.timing.delay]);
        if (rowCount) return { id, buyer, quote, state: "open" };
      }
    }
  }

  /** Confirms on the server. The form carries the ID, so a stale tab cannot pay a price that it has not shown. */
  async pay(buyer: string, id: string, method: string, returnUrl: string): Promise<string | undefined> {
    if ((await this.owned(buyer, id)).state === "open") await this.provider.confirm(id, method, returnUrl);
    return this.settle(id);
  }

  /** The only way to an order. Returns the status to show, or undefined if the payment is not this shop's. */
  async settle(id: string, cancel = false): Promise<string | undefined> {
    const payment = await this.find("id = $1", id);
    if (!payment || !["open", "paid", "sold_out"].includes(payment.state)) return payment?.state;
    let status = await this.provider.read(id); // Before the claim, which would store "unpaid" for ever.
    if (cancel && EXPIRY[status]) {
      await this.provider.cancel(id);
      status = await this.provider.read(id); // The buyer may have been faster.
    }
    if (status === "canceled" || status === "refunded") {
      await this.pool.query("UPDATE payments SET state = $1 WHERE id = $2 AND state IN ('open', 'paid')", [status, id]);
      await move(this.pool, id, "sold_out", "released"); // For a refund that was made by hand.
    } else if (status === "paid") {
      // If the claim fails, the next check must try again, however far it has backed off.
      const makeDue = `UPDATE payments SET is_charged = true, check_at = least(check_at, now())
        WHERE id = $1 AND NOT is_charged`;
      await this.pool.query(makeDue, [id]);
      // No user has this scope, so no Idempotency-Key header can occupy the key.
      const request = { key: id, scope: "shop:payments", operation: "fulfil", lease: this.timing.lease };
      try {
        await this.client.idempotent({ ...request, onLeaseOver: "takeOver" }, (claim) =>
          this.fulfilment.run(claim, this.calls, id),
        );
      } catch (error) {
        if (!isTemporary(error)) throw error;
        console.warn(`payment ${id} is unfinished, and background work will try again: ${error}`);
      }
    }
    const { state } = await this.owned(payment.buyer, id);
    return state === "open" ? status : state;
  }

  /**
   * Call it when a refund changes, which can be weeks later. A failure alerts, and is left to an operator.
   * Another refund would go to the same card or account, and the cart may have been paid again, so the state stays.
   */
  async checkRefunds(id: string): Promise<void> {
    if (!(await this.find("id = $1", id))) return;
    const count = await this.provider.countFailedRefunds(id);
    await this.pool.query("UPDATE payments SET failed_refunds = $1 WHERE id = $2 AND failed_refunds < $1", [count, id]);
  }

  /** Call it every `delay` ms. It replaces lost webhooks, and cancels the payments that have expired. */
  async check(): Promise<void> {
    const due = `SELECT id, extract(epoch FROM now() - created_at)::float8 / 86400 AS days FROM payments
      WHERE state = 'open' AND check_at < now()`;
    const backOff = `UPDATE payments SET check_at = now() + least(now() - created_at, '6 hours')
      WHERE id = $1 AND NOT is_charged`;
    for (const { id, days } of (await this.pool.query(due)).rows) {
      try {
        const status = await this.settle(id);
        const expiry = EXPIRY[status ?? ""];
        if (expiry && days > expiry) {
          await this.settle(id, true);
        } else if (expiry || status === "processing") {
          // Only these back off. Any other payment that stays open becomes overdue, and alerts.
          await this.pool.query(backOff, [id]);
        }
      } catch (error) {
        console.error(`cannot check payment ${id}:`, error);
      }
    }
  }

  async owned(buyer: string, id: string): Promise<Payment> {
    const payment = await this.find("id = $1 AND buyer = $2", id, buyer);
    if (!payment) throw new UnknownPayment(id);
    return payment;
  }

  private async fulfil(steps: ResumableSteps, id: string): Promise<void> {
    // This hands the payment from `check` to the resumer. Unlike a step's record, the state is never deleted.
    const isAccepted = await this.write(steps, "accept", (tx) => move(tx, id, "open", "paid"), [true, false]);
    if (isAccepted) await this.deliver(steps, id);
  }

  /** Unfinished functions depend on these steps. Keep their names and results, and add a new one last. */
  private async deliver(steps: ResumableSteps, id: string): Promise<void> {
    const outcome = await this.write(steps, "order", (tx) => createOrder(tx, id), ["ordered", "sold_out", "skipped"]);
    if (outcome === "ordered") {
      const [{ quote }] = (await this.pool.query("SELECT quote FROM payments WHERE id = $1", [id])).rows;
      const wasSent = await steps.callOnce(this.calls, "receipt", {
        run: (reference) => this.mailer.sendReceipt(id, quote, reference),
        recover: () => NOT_FOUND,
        resendWithin: RESEND_WITHIN,
        parseStored: oneOf([true, false]),
      });
      if (!wasSent) console.warn(`payment ${id} gets no receipt, because its address was refused`);
    } else if (outcome === "sold_out") {
      await steps.callOnce(this.calls, "refund", {
        run: (reference) => this.provider.refund(id, reference),
        recover: async () => (await this.provider.read(id)) === "refunded" || NOT_FOUND,
        resendWithin: RESEND_WITHIN,
        parseStored: oneOf([true]),
      });
      await this.write(steps, "release", (tx) => move(tx, id, "sold_out", "released"), [true, false]);
    }
  }

  private async find(condition: string, ...values: string[]): Promise<Payment | undefined> {
    return (await this.pool.query(`SELECT id, buyer, quote, state FROM payments WHERE ${condition}`, values)).rows[0];
  }

  /** Commits the writes of `work` together with the step's record. Only those through `tx` are protected. */
  private async write<T>(steps: ResumableSteps, name: string, work: (tx: PoolClient) => Promise<T>, results: T[]) {
    const tx = await this.pool.connect();
    tx.on("error", console.error); // Without a listener, a lost connection ends the process.
    try {
      await tx.query("BEGIN");
      const result = await steps.once(tx, name, work, { parseStored: oneOf(results) });
      await tx.query("COMMIT");
      tx.off("error", console.error).release();
      return result;
    } catch (error) {
      tx.release(true); // Closing the connection rolls back.
      throw error;
    }
  }
}

/** A stored result may come from other code, or from an operator. An unknown one must not end the function. */
function oneOf<T>(known: T[]): (stored: unknown) => T {
  return (stored) => {
    if (known.includes(stored as T)) return stored as T;
    const message = `a step has the result ${JSON.stringify(stored)}, but this code knows only ${known.join(", ")}`;
    throw new ClaimlockError("INVALID", message);
  };
}

function paymentId(stored: unknown): string {
  if (typeof stored === "string") return stored;
  throw new ClaimlockError("INVALID", `the input ${JSON.stringify(stored)} is not a payment's ID`);
}

/** After any other error, background work would fail in the same way. */
function isTemporary(error: unknown): boolean {
  if (!(error instanceof ClaimlockError)) return false;
  const isMisuse = error.cause instanceof ClaimlockError && error.cause.kind === "INVALID";
  return TEMPORARY_ERRORS.includes(error.kind) && !isMisuse;
}

async function move(tx: Pool | PoolClient, id: string, from: string, to: string): Promise<boolean> {
  return (await tx.query("UPDATE payments SET state = $1 WHERE id = $2 AND state = $3", [to, id, from])).rowCount === 1;
}

/** Returns "sold_out" as a result, because an exception would mean "try again". */
async function createOrder(tx: PoolClient, id: string): Promise<string> {
  const [{ state, quote }] = (await tx.query("SELECT state, quote FROM payments WHERE id = $1 FOR UPDATE", [id])).rows;
  if (state !== "paid") return "skipped"; // It has been refunded since it was accepted.
  const taken = await tx.query("UPDATE stock SET units = units - 1 WHERE item = $1 AND units > 0", [quote.item]);
  if (taken.rowCount) await tx.query("INSERT INTO orders (payment) VALUES ($1)", [id]);
  const outcome = taken.rowCount ? "ordered" : "sold_out";
  await move(tx, id, "paid", outcome);
  return outcome;
}
