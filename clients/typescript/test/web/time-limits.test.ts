import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import type { AddressInfo } from "node:net";
import { type TestContext, test } from "node:test";
import express, { type RequestHandler } from "express";
import fastify from "fastify";
import { type IdempotencyHandle, idempotency } from "../../src/express.js";
import { idempotency as plugin } from "../../src/fastify.js";
import { LeaseLost } from "../../src/index.js";
import { begin, eventually, gate, send, serve, world } from "./support.js";

const here = world();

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
  async payTwice(port: number, status: number): Promise<void> {
    const key = randomUUID();
    const first = send(port, { key });
    await eventually("the first waits for the bank", () => this.begun === 1);
    this.limit.open();
    assert.equal((await first).status, status);
    const second = send(port, { key });
    await eventually("the second waits for the bank", () => this.begun === 2);
    this.bank.open();
    assert.equal((await second).text, '{"charges":1}');
    await eventually("the first stops", () => this.stopped === 1);
    assert.equal(this.charges, 1);
  }
}

/** Serves an Express application until the test ends. */
async function served(t: TestContext, handler: RequestHandler): Promise<number> {
  const protect = idempotency({ client: here.client, onLeaseOver: "takeOver", shared: true });
  const { port, close } = await serve(express().set("env", "test").post("/", protect, handler));
  t.after(close);
  return port;
}

test("Express: a timeout charges once", async (t) => {
  const payments = new Payments();
  const port = await served(t, async (req, res) => {
    if (payments.begun === 0) {
      void payments.limit.opened.then(() => res.status(503).json({ error: "timeout" }));
    }
    const paid = await payments.pay(req.idempotency as IdempotencyHandle).catch(() => undefined);
    if (!res.headersSent) {
      res.json(paid);
    }
  });
  await payments.payTwice(port, 503);
});

test("Fastify: own 503 frees the key early", async (t) => {
  const app = fastify();
  await app.register(plugin, { client: here.client, shared: true, onLeaseOver: "takeOver" });
  app.addHook("onSend", async (_request, _reply, payload) => {
    await new Promise((resolve) => setImmediate(resolve));
    return payload;
  });
  const cleanUp = gate();
  let runs = 0;
  app.post("/", async (_request, reply) => {
    runs += 1;
    void reply.code(503).send({ runs });
    await cleanUp.opened;
  });
  await app.listen({ port: 0, host: "127.0.0.1" });
  t.after(() => {
    app.server.closeAllConnections();
    return app.close();
  });
  const { port } = app.server.address() as AddressInfo;
  const key = randomUUID();
  for (const text of ['{"runs":1}', '{"runs":2}', '{"runs":3}']) {
    assert.equal((await send(port, { key })).text, text);
  }
  cleanUp.open();
});

test("an overrun aborts before takeover", async (t) => {
  const payments = new Payments();
  const gone = gate();
  const port = await served(t, async (req, res) => {
    if (payments.begun === 0) {
      req.socket.once("close", gone.open);
    }
    const paid = await payments.pay(req.idempotency as IdempotencyHandle).catch(() => undefined);
    res.json(paid);
  });
  const key = randomUUID();
  const request = begin(port, { key });
  request.on("error", () => {});
  await eventually("the first waits for the bank", () => payments.begun === 1);
  t.mock.timers.enable({ apis: ["setTimeout"] });
  request.destroy();
  await gone.opened;
  t.mock.timers.tick(10 * 60_000);
  t.mock.timers.reset();
  const second = eventually("it may be done again", async () => {
    const answer = await send(port, { key });
    return answer.status === 200 && answer;
  });
  await eventually("the second waits for the bank", () => payments.begun === 2);
  payments.bank.open();
  assert.equal((await second).text, '{"charges":1}');
  await eventually("the first stops", () => payments.stopped === 1);
});
