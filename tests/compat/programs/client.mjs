// Replays what the released TypeScript clients stored; see ../run.sh. Changing a name or value breaks the fixtures.
import assert from "node:assert/strict";
import { CallPending, Claimlock } from "@claimlock/client";
import { Resumable } from "@claimlock/client/effects";
import { withIdempotency } from "@claimlock/client/fetch";
import postgres from "postgres";

const { RECORD, DATABASE_URL } = process.env;
const client = Claimlock.fromEnv({ tenant: "stored-typescript" });
const onLeaseOver = "takeOver";

const stored = (result) => () => {
  assert.ok(RECORD, "the work ran again");
  return result;
};

async function typedValues(client) {
  const once = async (key, json, result) => (await client.idempotent({ key, json, onLeaseOver }, stored(result))).value;
  const values = {
    numbers: [2n ** 70n, NaN, -Infinity],
    collections: new Map([[1, new Set(["é"])]]),
    bytes: [Buffer.from([0, 255]), new Uint16Array([1, 65535])],
    pattern: /a+/gi,
  };
  assert.deepEqual(await once("stored-values", values, values), values);

  const declined = new Response("declined", { status: 402, headers: { "x-reason": "funds" } });
  const response = await once("stored-response", new URLSearchParams("a=1&a=2"), declined);
  assert.deepEqual(
    [response.status, response.headers.get("x-reason"), await response.text()],
    [402, "funds", "declined"],
  );
}

async function form(client) {
  // The boundary is random.
  const body = new FormData();
  body.set("scan", new Blob(["%PDF"], { type: "application/pdf" }), "a b.pdf");
  body.set("note", "thé");
  const handler = withIdempotency(stored(new Response("created")), { client, scope: () => "zoë", onLeaseOver });
  const headers = { "idempotency-key": "stored-form" };
  const created = await handler(new Request("http://localhost/orders?a=1", { method: "POST", headers, body }));
  assert.equal(await created.text(), "created");
}

async function redirect() {
  for (const [path, status] of Object.entries({ "/moved": 308, "/orders": 201 })) {
    const route = stored(new Response(null, { status, headers: { location: "/orders" } }));
    const handler = withIdempotency(route, { client, scope: () => "ann", onLeaseOver });
    const request = new Request(`http://localhost${path}`, { method: "POST", headers: { "idempotency-key": "k" } });
    assert.equal((await handler(request)).status, status);
  }
}

async function keys() {
  await redirect();
  const otherTenant = Claimlock.fromEnv({ tenant: "typescript" });
  await typedValues(otherTenant);
  await form(otherTenant);
  await otherTenant.close();
}

async function steps() {
  const sql = postgres(DATABASE_URL);
  const typed = { cents: 2n ** 70n, items: new Map([[1, Buffer.from([0, 255])]]) };
  const { replayed } = await client.idempotent({ key: "k", onLeaseOver }, async (claim) => {
    assert.deepEqual(await claim.callOnce(sql, "charge", { run: stored(typed), recover: stored(typed) }), typed);
    assert.equal(await sql.begin((tx) => claim.once(tx, "order", stored(undefined))), undefined);
  });
  assert.equal(replayed, false);
  await sql.end();
}

/** The recording stops after the charge, and a resumer finishes it. */
async function functions() {
  const sql = postgres(DATABASE_URL);
  async function work(steps, order) {
    const cents = await steps.callOnce(sql, "charge", { run: stored(7n), recover: stored(7n) });
    if (RECORD) throw new Error("interrupted");
    return sql.begin((tx) => steps.once(tx, "order", () => ({ cents, item: order.item })));
  }
  // A function that began without `parseStored` must finish under the default.
  const options = { delay: 3_600_000, giveUpAfter: 48 * 3_600_000, strict: RECORD ? false : undefined };
  const checkout = new Resumable("stored-typescript", work, options);
  const run = () =>
    client.idempotent({ key: "stored", onLeaseOver }, (claim) => checkout.run(claim, sql, { cents: 7, item: "thé" }));
  if (RECORD) {
    await assert.rejects(run(), CallPending);
  } else {
    const { finished, failed } = await checkout.resume(sql);
    assert.deepEqual([finished, failed], [1, 0]);
    assert.deepEqual((await run()).value, { cents: 7n, item: "thé" });
  }
  await sql.end();
}

await { keys, steps, functions }[process.argv[2]]();
await client.close();
