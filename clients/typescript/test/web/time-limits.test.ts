import assert from "node:assert/strict";
import { test } from "node:test";
import type { RequestHandler } from "express";
import type { IdempotencyHandle } from "../../src/express.js";
import { LeaseLost } from "../../src/index.js";
import { eventually, expressIn, gate, retryUntil, type Sender, world } from "./support.js";

const { serveRoute } = expressIn(world());

/** A stub bank that responds when the test allows it, and counts payments. */
class Payments {
  readonly bank = gate();
  /** Triggers the waiting request's timeout. */
  readonly limit = gate();
  charges = 0;
  stopped = 0;
  begun = 0;

  async pay({ signal }: Pick<IdempotencyHandle, "signal">): Promise<{ charges: number }> {
    this.begun += 1;
    await this.bank.opened;
    if (signal.aborted) {
      assert.ok(signal.reason instanceof LeaseLost);
      this.stopped += 1;
      throw signal.reason;
    }
    this.charges += 1;
    return { charges: this.charges };
  }

  /** Times out the first request while it waits for the bank, then retries it. */
  async payTwice(post: Sender, status: number): Promise<void> {
    const first = post();
    await eventually("the first waits for the bank", () => this.begun === 1);
    this.limit.open();
    assert.equal((await first).status, status);
    const second = post();
    await eventually("the second waits for the bank", () => this.begun === 2);
    this.bank.open();
    assert.equal((await second).text, '{"charges":1}');
    await eventually("the first stops", () => this.stopped === 1);
    assert.equal(this.charges, 1);
  }
}

test("Express: a timeout charges once", async (t) => {
  const payments = new Payments();
  const handler: RequestHandler = async (req, res) => {
    if (payments.begun === 0) {
      void payments.limit.opened.then(() => res.status(503).json({ error: "timeout" }));
    }
    const paid = await payments.pay(req.idempotency as IdempotencyHandle).catch(() => undefined);
    if (!res.headersSent) {
      res.json(paid);
    }
  };
  await payments.payTwice(await serveRoute(t, {}, handler), 503);
});

test("an overrun aborts before takeover", async (t) => {
  const payments = new Payments();
  const gone = gate();
  const handler: RequestHandler = async (req, res) => {
    if (payments.begun === 0) {
      req.socket.once("close", gone.open);
    }
    const paid = await payments.pay(req.idempotency as IdempotencyHandle).catch(() => undefined);
    res.json(paid);
  };
  const post = await serveRoute(t, {}, handler);
  const request = post.begin();
  await eventually("the first waits for the bank", () => payments.begun === 1);
  t.mock.timers.enable({ apis: ["setTimeout"] });
  request.destroy();
  await gone.opened;
  t.mock.timers.tick(10 * 60_000);
  t.mock.timers.reset();
  const second = retryUntil(post, 200);
  await eventually("the second waits for the bank", () => payments.begun === 2);
  payments.bank.open();
  assert.equal((await second).text, '{"charges":1}');
  await eventually("the first stops", () => payments.stopped === 1);
});
