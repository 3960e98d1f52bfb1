// Uses what commit cdc01e61 added to the TypeScript client. It is never edited.
// It needs application schema 3 in DATABASE_URL. The first try of the mail is lost, so only a resend can deliver it.
import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { CallPending, Claimlock } from "@claimlock/client";
import { NOT_FOUND, Resumable, Resumer } from "@claimlock/client/effects";
import postgres from "postgres";

const client = Claimlock.fromEnv({ tenant: "v6-typescript" });
const sql = postgres(process.env.DATABASE_URL);
const pool = { isPool: true, queryText: async (text, parameters) => (await sql.unsafe(text, parameters).values())[0]?.[0] };
const makeDue = () => sql`SELECT claimlock_settle(id, NULL) FROM claimlock_unfinished WHERE name = 'v6-typescript'`;
const [references, provider] = [[], new EventEmitter()];
const parseStored = ({ cents }) => ({ cents });

async function work(steps, input) {
  const order = await sql.begin((tx) => steps.once(tx, "order", () => input, { parseStored }));
  const run = (reference) => {
    assert.ok(references.push(reference) > 1);
    provider.emit("delivered");
    return order;
  };
  return steps.callOnce(pool, "mail", { run, recover: () => NOT_FOUND, resendWithin: 3_600_000, parseStored });
}

const checkout = new Resumable("v6-typescript", work, { strict: true, parseStored });
const run = () => client.idempotent({ key: "k", onLeaseOver: "takeOver" }, async (claim) => assert.deepEqual(await checkout.run(claim, sql, { cents: 7 }), { cents: 7 }));
await assert.rejects(run(), CallPending);

await makeDue();
const renamed = new Resumable("v6-typescript", work, { strict: true, parseStored: ({ amount = 0 }) => ({ amount }) });
assert.deepEqual([(await renamed.resume(sql)).failed, references.length], [1, 1]);

await makeDue();
const resumer = new Resumer(pool, [checkout], { concurrency: 2, stopTimeout: 60_000 }).start();
await once(provider, "delivered", { signal: AbortSignal.timeout(60_000) });
assert.ok(await resumer.stop());
await resumer[Symbol.asyncDispose]();
await run();
assert.deepEqual(references, [references[0], references[0]]);
await Promise.all([sql.end(), client.close()]);
