// Uses what commit 01565665 added to the TypeScript client. It is never edited.
// It must replay the typed results which that client stored in DATABASE_URL with RECORD set.
import assert from "node:assert/strict";
import { CallPending, Claimlock } from "@claimlock/client";
import { NOT_FOUND, requireClaim } from "@claimlock/client/effects";
import pg from "pg";

const client = Claimlock.fromEnv({ tenant: "stored-typescript" });
const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL });
const tx = await pool.connect();
const executor = (db) => ({ queryText: async (text, values) => (await db.query({ text, values, rowMode: "array" })).rows[0]?.[0] });
const typed = { cents: 2n ** 70n, items: new Map([[1, Buffer.from([0, 255])]]) };
const stored = (result) => () => {
  assert.ok(process.env.RECORD, "the step ran again");
  return result;
};

await client.idempotent({ key: "k", onLeaseOver: "takeOver" }, async (claim) => {
  const charge = { run: stored(typed), recover: stored(typed), rerunAfter: 3_600_000 };
  assert.deepEqual(await requireClaim(claim).callOnce(pool, "charge", charge), typed);
  const echo = { run: (reference) => reference, recover: () => NOT_FOUND };
  assert.equal(await claim.callOnce(executor(pool), "new charge", echo), claim.reference("new charge"));
  await tx.query("BEGIN");
  assert.equal(await claim.once(tx, "order", stored(undefined), { idleTimeout: 60_000 }), undefined);
  assert.equal(await claim.once(executor(tx), "new order", () => 7), 7);
  await tx.query("COMMIT");
});
const timeout = { run: () => Promise.reject(new Error("timeout")), recover: () => NOT_FOUND };
await assert.rejects(client.idempotent({ key: "pending", onLeaseOver: "takeOver" }, (claim) => claim.callOnce(pool, "new", timeout)), CallPending);

await tx.query("BEGIN");
await client.withLock("report", {}, (lock) => lock.fence(tx, { idleTimeout: 60_000 }));
await client.withLockAll(["a", "b"], {}, (group) => group.fence(executor(tx)));
await client.lead("scheduler", (term) => term.fence(tx));
await tx.query("COMMIT");
tx.release();
await Promise.all([pool.end(), client.close()]);
