import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { type TestContext, test } from "node:test";
import { promisify } from "node:util";
import { Module } from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import { type ExternalCall, NOT_FOUND } from "../../src/effects.js";
import { CallPending, NoEffect } from "../../src/index.js";
import { freePort, PACKAGE, unique } from "../support.js";
import { gate, world } from "../web/support.js";
import { recipe, recipes } from "./recipes.js";
import { claimed, makeDue, postgres, timesOut } from "./support.js";

const { bankCharge } = await recipe("bank");
const { stripeCharge } = await recipe("stripe-charge");
const { neverConnected } = await recipe("never-connected");
const { url, pool, beforeStop } = await postgres();
const { hostname, port, username, pathname } = new URL(url);
Object.assign(process.env, { PGHOST: hostname, PGPORT: port, PGUSER: username, PGDATABASE: pathname.slice(1) });
const example = await recipe("checkout");
beforeStop(() => Promise.all([example.pool.end(), example.callPool.end()]));
await pool.query("ALTER TABLE orders ADD charge text; CREATE TABLE report AS SELECT 0 AS orders");
const w = world();

type Fault = "none" | "decline" | "reset" | "reset and stop" | "redirect";

/** Serves the bank's API and Stripe's. Only Stripe deduplicates, and only within one `run`, so that a rerun shows. */
async function provider(t: TestContext) {
  const [port, closedPort] = [await freePort(), await freePort()];
  const charges: { id: string; status: string; reference: string }[] = [];
  const deduplicated = new Set<unknown>();
  const state = { fault: "none" as Fault, connections: 0 };
  const server = createServer(async (request, response) => {
    const isStripe = request.url?.startsWith("/v1/");
    const respond = (status: number, body: unknown, headers = {}) =>
      response.writeHead(status, headers).end(JSON.stringify(body));
    const reference = /[0-9a-f]{32}/.exec(decodeURIComponent(request.url + (await text(request))))?.[0] ?? "";
    const find = () => charges.find((charge) => charge.reference === reference);
    if (request.method === "GET") {
      return isStripe ? respond(200, { data: [find()].filter(Boolean) }) : respond(find() ? 200 : 404, find() ?? {});
    }
    if (!(isStripe && deduplicated.has(request.headers["idempotency-key"]))) {
      const declined = isStripe ? "requires_payment_method" : "declined";
      charges.push({
        id: `ch_${charges.length}`,
        status: state.fault === "decline" ? declined : "succeeded",
        reference,
      });
      deduplicated.add(reference);
    }
    switch (state.fault) {
      case "none":
        return respond(200, find());
      case "decline":
        return respond(402, isStripe ? { error: { type: "card_error", payment_intent: find() } } : find());
      case "redirect":
        return respond(307, {}, { location: `http://127.0.0.1:${closedPort}/` });
      default:
        if (state.fault === "reset and stop") {
          server.close();
        }
        return request.socket.resetAndDestroy();
    }
  }).on("connection", () => state.connections++);
  t.after(() => server.close().closeAllConnections());
  /** Ends the fault. */
  const start = async () => {
    state.fault = "none";
    deduplicated.clear();
    if (!server.listening) {
      await new Promise<void>((resolve) => server.listen(port, "127.0.0.1", resolve));
    }
  };
  return { port, charges, state, start };
}

async function attempt(key: string, call: ExternalCall<unknown>): Promise<unknown> {
  await using claim = await claimed(w.client, key);
  return await claim.callOnce(pool, "charge", call);
}

const payment = { amount: 500, currency: "eur", customer: "cus_1", payment_method: "pm_1" };
const calls: Record<string, (port: number) => ExternalCall<unknown>> = {
  fetch: (port) => bankCharge(`http://127.0.0.1:${port}`, 500),
  Stripe: (port) => stripeCharge("sk_test", payment, { protocol: "http", host: "127.0.0.1", port, telemetry: false }),
};
const PAID = { id: "ch_0", paid: true };

for (const [name, call] of Object.entries(calls)) {
  for (const fault of ["none", "decline"] as const) {
    test(`${name}: ${fault === "none" ? "a payment" : "a decline"} is a result`, async (t) => {
      const { port, state, start } = await provider(t);
      await start();
      state.fault = fault;
      assert.deepEqual(await attempt(unique("key"), call(port)), { id: "ch_0", paid: fault === "none" });
    });
  }

  test(`${name}: a refused connection has no effect`, async (t) => {
    const { port, start } = await provider(t);
    const key = unique("key");
    await assert.rejects(attempt(key, call(port)), NoEffect);
    await start();
    assert.deepEqual(await attempt(key, call(port)), PAID);
  });

  for (const [fault, connection] of [
    ["reset", "new"],
    ["reset", "reused"],
    ["reset and stop", "new"],
    ["redirect", "new"],
  ] as const) {
    test(`${name}: one charge after ${fault} on a ${connection} connection`, async (t) => {
      const { port, charges, state, start } = await provider(t);
      const key = unique("key");
      await start();
      if (connection === "reused") {
        assert.equal(await call(port).recover("unknown"), NOT_FOUND);
      }
      state.fault = fault;
      await assert.rejects(attempt(key, call(port)), CallPending);
      // Stripe's second is its SDK's own retry.
      assert.equal(state.connections, name === "Stripe" && fault === "reset" ? 2 : 1);
      await start();
      assert.deepEqual([await attempt(key, call(port)), charges.length], [PAID, 1]);
    });
  }
}

const post = (port: number, reference: string) =>
  fetch(`http://127.0.0.1:${port}`, { method: "POST", body: reference });
const controls: [string, Fault, (port: number, reference: string) => unknown, (error: Error) => boolean][] = [
  ["trusting `fetch failed`", "reset", post, (error) => error.message === "fetch failed"],
  ["following a redirect", "redirect", post, (error) => neverConnected(error.cause)],
  [
    "not counting Stripe's requests",
    "reset and stop",
    (port, reference) => calls.Stripe?.(port).run(reference),
    (error) => neverConnected(Object(error).detail),
  ],
];
for (const [name, fault, send, isUnsent] of controls) {
  test(`control: ${name} charges twice`, async (t) => {
    const { port, charges, state, start } = await provider(t);
    const key = unique("key");
    const run = (reference: string) =>
      Promise.resolve(send(port, reference)).catch((error) =>
        Promise.reject(isUnsent(error) ? new NoEffect("") : error),
      );
    await start();
    state.fault = fault;
    await assert.rejects(attempt(key, { run, recover: () => NOT_FOUND }), NoEffect);
    await start();
    await attempt(key, { run, recover: () => NOT_FOUND });
    assert.equal(charges.length, 2);
  });
}

test("the first example orders once and fences", async (t) => {
  const { port, start } = await provider(t);
  await start();
  process.env.BANK_URL = `http://127.0.0.1:${port}`;
  for (const key of Array(2).fill(unique("key"))) {
    await using claim = await claimed(w.client, key);
    assert.deepEqual(await example.checkout.run(claim, example.callPool, { cents: 500 }), { charge: "ch_0" });
  }
  await w.client.withLock("report", {}, (await recipe("report")).updateReport);
  assert.deepEqual((await pool.query("TABLE report")).rows, [{ orders: 1 }]);
});

/** Each starts a resumer, and returns the function that shuts it down. */
const resumers: Record<string, () => Promise<() => Promise<unknown>>> = {
  async "the resumer"() {
    const { resumer } = await recipe("resumer");
    return () => resumer.stop();
  },
  async NestJS() {
    @Module({ providers: [(await recipe("nest-resumer")).CheckoutResumer] })
    class App {}
    const app = await NestFactory.createApplicationContext(App, { logger: false });
    return () => app.close();
  },
};
for (const [name, start] of Object.entries(resumers)) {
  test(`${name}: a shutdown finishes the running function`, async (t) => {
    await pool.query("TRUNCATE claimlock_resumables");
    const [started, found] = [gate(), gate()];
    const recover = () => Promise.all([found.opened, started.open()]).then(() => PAID);
    t.mock.method(example.services, "charge", () => ({ run: timesOut.run, recover }));
    await using claim = await claimed(w.client);
    await assert.rejects(example.checkout.run(claim, pool, { cents: 500 }), CallPending);
    await makeDue(pool, claim.key);
    const shutDown = await start();
    await started.opened;
    const stopping = shutDown();
    setImmediate(found.open);
    await stopping;
    assert.deepEqual((await pool.query("SELECT tries FROM claimlock_resumables")).rows, []);
  });
}

// Last, because its control drops the tables.
test("drizzle-kit push keeps the tables and the view", async () => {
  const relations = async () =>
    (await pool.query("SELECT relname FROM pg_class WHERE relname LIKE 'claimlock%' ORDER BY 1")).rows;
  const push = () =>
    promisify(execFile)(process.execPath, [join(PACKAGE, "node_modules/drizzle-kit/bin.cjs"), "push", "--force"], {
      cwd: recipes,
      env: { ...process.env, DATABASE_URL: url },
    });
  const before = await relations();
  const schema = `import { pgTable, text } from "drizzle-orm/pg-core";
    export const orders = pgTable("orders", { key: text(), charge: text(), added: text() });`;
  writeFileSync(join(recipes, "schema.ts"), schema);
  await push();
  await pool.query("SELECT added FROM orders");
  assert.deepEqual(await relations(), before);

  const config = join(recipes, "drizzle.config.ts");
  writeFileSync(config, readFileSync(config, "utf8").replace(/tablesFilter.*/, ""));
  await push();
  assert.deepEqual(await relations(), []);
});
