// Replays the typed values and the form that the TypeScript client of commit 8162bfa stored with RECORD set. It is never edited.
import assert from "node:assert/strict";
import { Claimlock } from "@claimlock/client";
import { withIdempotency } from "@claimlock/client/fetch";

const client = new Claimlock({ endpoint: process.env.CLAIMLOCK_ENDPOINT, tenant: "typescript" });
const work = (result) => () => {
  assert.ok(process.env.RECORD, "the work ran again");
  return result;
};
const once = async (key, json, result) =>
  (await client.idempotent({ key, json, onLeaseOver: "takeOver" }, work(result))).value;

const values = {
  numbers: [2n ** 70n, NaN, -Infinity],
  collections: new Map([[1, new Set(["é"])]]),
  bytes: [Buffer.from([0, 255]), new Uint16Array([1, 65535])],
  pattern: /a+/gi,
};
assert.deepEqual(await once("stored-values", values, values), values);

const declined = new Response("declined", { status: 402, headers: { "x-reason": "funds" } });
const response = await once("stored-response", new URLSearchParams("a=1&a=2"), declined);
assert.deepEqual([response.status, response.headers.get("x-reason"), await response.text()], [402, "funds", "declined"]);

// The boundary is random.
const body = new FormData();
body.set("scan", new Blob(["%PDF"], { type: "application/pdf" }), "a b.pdf");
body.set("note", "thé");
const handler = withIdempotency(work(new Response("created")), { client, scope: () => "zoë", onLeaseOver: "takeOver" });
const headers = { "idempotency-key": "stored-form" };
const created = await handler(new Request("http://localhost/orders?a=1", { method: "POST", headers, body }));
assert.equal(await created.text(), "created");
await client.close();
