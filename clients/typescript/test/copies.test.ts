import assert from "node:assert/strict";
import { cpSync, mkdtempSync, rmSync } from "node:fs";
import { after, test } from "node:test";
import express from "express";
import * as errors from "../src/errors.js";
import { idempotency } from "../src/express.js";
import { withIdempotency } from "../src/fetch.js";
import { PACKAGE, unique } from "./support.js";
import { listen, world } from "./web/support.js";

const directory = mkdtempSync(`${PACKAGE}dist/copy-`);
after(() => rmSync(directory, { recursive: true }));
cpSync(`${PACKAGE}dist/src`, directory, { recursive: true });
const copy: typeof import("../src/index.js") = await import(`${directory}/index.js`);
const copyExpress: typeof import("../src/express.js") = await import(`${directory}/express.js`);
const copyFetch: typeof import("../src/fetch.js") = await import(`${directory}/fetch.js`);
const w = world();
const options = () => ({ client: w.client, shared: true, onLeaseOver: "markUncertain" }) as const;
const noEffect = () => Promise.reject(new copy.NoEffect("not sent"));

test("errors keep their classes", () => {
  for (const [name, own] of Object.entries(errors)) {
    const error = Object.create(Reflect.get(copy, name).prototype);
    for (const type of [...Object.values(errors), class extends errors.NoEffect {}]) {
      assert.equal(error instanceof type, type === own || Object.prototype.isPrototypeOf.call(type, own), name);
    }
  }
});

test("NoEffect frees only the inner claim", async () => {
  await using other = new copy.Claimlock({ endpoint: w.service.endpoint });
  const outer = { key: unique("key"), onLeaseOver: "markUncertain" } as const;
  const inner = { ...outer, key: unique("key") };
  await assert.rejects(other.idempotent(outer, () => w.client.idempotent(inner, noEffect)));
  await w.client.idempotent(inner, () => 1);
  await assert.rejects(other.idempotent(outer, noEffect), errors.Uncertain);
});

test("a resumable function accepts another copy's claim", async () => {
  const { Resumable }: typeof import("../src/effects.js") = await import(`${directory}/effects.js`);
  const database = { queryText: async () => JSON.stringify({ action: "replay", result: "7" }) };
  const run = w.client.idempotent({ key: unique("key"), onLeaseOver: "takeOver" }, (claim) =>
    new Resumable("f", noEffect).run(claim, database, 1),
  );
  assert.equal((await run).value, 7);
});

test("Express layers share a claim", async (t) => {
  const handler = t.mock.fn(noEffect);
  const layers = [idempotency(options()), copyExpress.idempotency(options())];
  const post = await listen(t, express().set("env", "test").use(layers, handler, copyExpress.idempotencyErrors()));
  assert.deepEqual([(await post()).status, (await post()).status, handler.mock.callCount()], [500, 500, 2]);
});

test("fetch layers share a claim", async () => {
  const inner = copyFetch.withIdempotency(
    (request) => new Response(copyFetch.idempotencyClaim(request)?.key),
    options(),
  );
  const request = new Request("http://localhost/", { method: "POST", headers: { "Idempotency-Key": "k" } });
  assert.equal(await (await withIdempotency(inner, options())(request)).text(), "k");
});
