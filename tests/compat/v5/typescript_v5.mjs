// Uses what commit 7cf57a88 added to the TypeScript client. It is never edited.
// It must finish the function which that client left in DATABASE_URL with RECORD set.
import assert from "node:assert/strict";
import { CallPending, Claimlock } from "@claimlock/client";
import { Resumable } from "@claimlock/client/effects";
import { rehearse } from "@claimlock/client/testing";
import postgres from "postgres";

const client = Claimlock.fromEnv({ tenant: "stored-typescript" });
const sql = postgres(process.env.DATABASE_URL);
const [input, result, charged] = [{ cents: 7, item: "thé" }, { cents: 7n, item: "thé" }, []];

async function work(steps, order) {
  const recover = () => BigInt(order.cents);
  const run = () => charged.push(steps.scope + steps.key) && recover();
  const cents = await steps.callOnce(sql, "charge", { run, recover, starvationTimeout: 60_000 });
  assert.ok(!process.env.RECORD);
  return sql.begin((tx) => steps.once(tx, "order", () => ({ cents, item: order.item })));
}

const checkout = new Resumable("stored-typescript", work, { delay: 3_600_000, giveUpAfter: 48 * 3_600_000 });
const run = (key) => client.idempotent({ key, onLeaseOver: "takeOver" }, async (claim) => assert.deepEqual(await checkout.run(claim, sql, input), result));
if (process.env.RECORD) {
  await assert.rejects(run("stored"), CallPending);
} else {
  const { finished, failed } = await checkout.resume(sql, { limit: 5, signal: new AbortController().signal });
  assert.deepEqual([finished, failed], [1, 0]);
  await run("stored");
  await run("new");
  const played = await rehearse(checkout, input, { key: "k", scope: "s", interrupt: false });
  assert.deepEqual([played.result, played.steps, played.resumerCalls, charged], [result, ["charge", "order"], [], ["new", "sk"]]);
}
await Promise.all([sql.end(), client.close()]);
