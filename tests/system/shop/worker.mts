// Exposes the TypeScript checkout to the tests, as worker.py does for Python.
import { AsyncLocalStorage } from "node:async_hooks";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { json } from "node:stream/consumers";
import { Claimlock } from "@claimlock/client";
import pg from "pg";
import { Checkout, type Mailer, type Provider, type Quote } from "../../../examples/shop/typescript/checkout.js";

const [connectionString, port, lease] = process.argv.slice(2);
const purchases = new AsyncLocalStorage<{ crossed: string[]; stopAt: number | null }>();

async function callTest(method: string, values: unknown[]): Promise<unknown> {
  const response = await fetch(`http://127.0.0.1:${port}/${method}`, { method: "POST", body: JSON.stringify(values) });
  const { value, error } = (await response.json()) as { value?: unknown; error?: string };
  if (error) throw new Error(error);
  return value;
}

/** Within `buy`, notes a boundary. At the chosen one, it waits for the test to kill this process. */
async function cross(boundary: string): Promise<void> {
  const purchase = purchases.getStore();
  if (purchase && purchase.crossed.length === purchase.stopAt) {
    await callTest("stopped", [boundary]);
    await new Promise(() => {});
  }
  purchase?.crossed.push(boundary);
}

async function betweenBoundaries(name: string, call: () => unknown): Promise<unknown> {
  await cross(`before ${name}`);
  const result = await call();
  await cross(`after ${name}`);
  return result;
}

for (const prototype of [pg.Pool.prototype, pg.Client.prototype]) {
  const original = prototype.query;
  Object.assign(prototype, {
    query(this: unknown, ...values: [string | { text: string }, ...unknown[]]) {
      const [sql] = values;
      const call = () => Reflect.apply(original, this, values);
      // A pool passes its own queries on with a callback.
      if (typeof values.at(-1) === "function") return call();
      return betweenBoundaries(typeof sql === "string" ? sql : sql.text, call);
    },
  });
}

const outside = new Proxy({} as Provider & Mailer, {
  get(_, name: string) {
    const method = name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
    return (...values: unknown[]) => betweenBoundaries(method, () => callTest(method, values));
  },
});
// Each stopped purchase may keep a connection.
const newPool = () => new pg.Pool({ connectionString, max: 100 });
const [client, calls] = [Claimlock.fromEnv(), newPool()];
const timing = { delay: 60_000, lease: Number(lease) * 1000 };
const checkout = new Checkout(client, newPool(), calls, outside, outside, timing);

const methods = {
  // JSON drops an undefined member, which must not count as a changed quote.
  start: (buyer: string, cart: string, quote: Quote) =>
    checkout.start(buyer, cart, { ...{ note: undefined }, ...quote }),
  pay: checkout.pay.bind(checkout),
  settle: checkout.settle.bind(checkout),
  check: checkout.check.bind(checkout),
  checkRefunds: checkout.checkRefunds.bind(checkout),
  resume: async () => (await checkout.fulfilment.resume(calls, { limit: 1000 })).finished,
  fulfil: (scope: string, key: string, id: string) =>
    client.idempotent({ key, scope, onLeaseOver: "takeOver" }, (claim) => checkout.fulfilment.run(claim, calls, id)),
  buy(cart: string, quote: Quote, stopAt: number | null) {
    const crossed: string[] = [];
    return purchases.run({ crossed, stopAt }, async () => {
      const { id } = await checkout.start("ann", cart, quote);
      await checkout.pay("ann", id, "pm_card_visa", "https://shop.example/return");
      return crossed;
    });
  },
};

const server = createServer(async (request, response) => {
  try {
    const method = methods[request.url?.slice(1) as keyof typeof methods];
    response.end(JSON.stringify({ value: await Reflect.apply(method, null, (await json(request)) as unknown[]) }));
  } catch (error) {
    response.end(JSON.stringify({ error: `${Object(error).constructor.name}: ${error}` }));
  }
}).listen(0, "127.0.0.1", () => console.log((server.address() as AddressInfo).port));
process.stdin.resume().on("end", () => process.exit());
