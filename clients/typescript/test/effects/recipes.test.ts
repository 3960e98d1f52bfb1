import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { type TestContext, test } from "node:test";
import { promisify } from "node:util";
import { Module } from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import type { ExternalCall } from "../../src/effects.js";
import { CallPending, NoEffect } from "../../src/index.js";
import { PACKAGE } from "../support.js";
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
await pool.query("ALTER TABLE orders ADD charge text");
const w = world();

type Recipe = (url: string, cents: number) => ExternalCall<unknown>;

const payment = { currency: "eur", customer: "cus_1", payment_method: "pm_1" };
const providers = {
  bank: (url, cents) => bankCharge(url, cents),
  stripe: (url, amount) =>
    stripeCharge(
      "sk_test",
      { ...payment, amount },
      {
        protocol: "http",
        host: "127.0.0.1",
        port: new URL(url).port,
        telemetry: false,
      },
    ),
} satisfies Record<string, Recipe>;
const PAID = { id: "ch_0", paid: true };

async function attempt(key: string, cents = 500, { checkout } = example): Promise<string> {
  await using claim = await claimed(w.client, key);
  try {
    return "declined" in (await checkout.run(claim, example.callPool, { cents })) ? "declined" : "ordered";
  } catch (error) {
    return error instanceof CallPending ? "pending" : error instanceof NoEffect ? "no effect" : String(error);
  }
}

/** Runs the shared table of provider replies, or one row of it, on the page's checkout, and returns the report. */
async function checkReplies(t: TestContext, provider: string, call: Recipe, ...reply: string[]): Promise<string> {
  const script = join(PACKAGE, "../../tests/system/effects/recipe_provider.py");
  const child = spawn("python3", [script, "typescript", provider, url, ...reply], {
    stdio: ["pipe", "pipe", "inherit"],
  });
  t.after(() => child.stdin.end());
  const report = [];
  for await (const line of createInterface(child.stdout)) {
    const [providerUrl = "", key = "", cents] = line.split(" ");
    if (line.startsWith("http")) {
      const charge = t.mock.method(example.services, "charge", (cents: number) => call(providerUrl, cents));
      child.stdin.write(`${await attempt(key, Number(cents))}\n`);
      charge.mock.restore();
    } else {
      report.push(line);
    }
  }
  return report.join("\n");
}

// First, because each warning is emitted only once.
test("the checkout causes no warning", async (t) => {
  const warn = t.mock.method(process, "emitWarning");
  t.mock.method(globalThis, "fetch", async () => Response.json({ id: "ch_0", status: "succeeded" }));
  assert.deepEqual([await attempt("quiet"), warn.mock.calls], ["ordered", []]);
});

for (const [provider, call] of Object.entries(providers)) {
  test(`${provider}: the table of replies`, async (t) => {
    assert.equal(await checkReplies(t, provider, call), "ok");
  });
}

const controls: [string, keyof typeof providers, string, (error: Error) => boolean][] = [
  ["trusting `fetch failed`", "bank", "Reset", (error) => error.message === "fetch failed"],
  ["following a redirect", "bank", "Redirect to a closed port", (error) => neverConnected(error.cause)],
  ["not counting Stripe's requests", "stripe", "Reset", (error) => Object(error).code === "rate_limit"],
];
for (const [name, provider, reply, isUnsent] of controls) {
  test(`control: ${name} charges twice`, async (t) => {
    const send = fetch;
    t.mock.method(globalThis, "fetch", (url: string, init: RequestInit) => send(url, { ...init, redirect: "follow" }));
    const naive: Recipe = (url, cents) => {
      const call = providers[provider](url, cents);
      const run = (reference: string) =>
        Promise.resolve(call.run(reference)).catch((error: Error) =>
          Promise.reject(isUnsent(error) ? new NoEffect("") : error),
        );
      return { ...call, run };
    };
    assert.match(await checkReplies(t, provider, naive, reply), /2 charges/);
  });
}

/** The page's checkout after `paid` has been renamed, with or without its check of the result. */
async function renamedCheckout(t: TestContext, isChecked: boolean) {
  for (const name of ["charge", "bank", "checkout"]) {
    const source = readFileSync(join(recipes, `${name}.js`), "utf8")
      .replace(/\bpaid\b/g, "succeeded")
      .replace(/(charge|bank)\.js/g, `$1-${isChecked}.js`)
      .replace(/parseStored: parseCharge,?/, isChecked ? "$&" : "");
    writeFileSync(join(recipes, `${name}-${isChecked}.js`), source);
  }
  const renamed = await recipe(`checkout-${isChecked}`);
  t.after(() => Promise.all([renamed.pool.end(), renamed.callPool.end()]));
  return renamed;
}

for (const isChecked of [true, false]) {
  test(isChecked ? "a renamed result stays listed" : "control: an unchecked result loses the order", async (t) => {
    const key = `renamed-${isChecked}`;
    t.mock.method(globalThis, "fetch", async () => Response.json({ id: "ch_0", status: "succeeded" }));
    t.mock.method(example.services, "insertOrder", timesOut.run, { times: 1 });
    assert.equal(await attempt(key), "pending");
    assert.equal(await attempt(key, 500, await renamedCheckout(t, isChecked)), isChecked ? "pending" : "declined");
    const listed = await pool.query("SELECT FROM claimlock_unfinished WHERE key = $1", [key]);
    assert.deepEqual([listed.rowCount, await attempt(key)], isChecked ? [1, "ordered"] : [0, "declined"]);
  });
}

test("the first example orders once", async (t) => {
  await pool.query("TRUNCATE orders");
  const charge = t.mock.method(globalThis, "fetch", async () => Response.json({ id: "ch_0", status: "succeeded" }));
  assert.deepEqual([await attempt("first"), await attempt("first")], ["ordered", "ordered"]);
  assert.equal(charge.mock.callCount(), 1);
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
