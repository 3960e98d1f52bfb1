// Uses what commit fe242b28 added to the TypeScript client. It is never edited.
// It must replay the redirect which that client stored with RECORD set.
import assert from "node:assert/strict";
import { Claimlock } from "@claimlock/client";
import { withIdempotency } from "@claimlock/client/fetch";

const client = Claimlock.fromEnv({ tenant: "stored-typescript", loadShedding: false });
const work = async (term) => [term.fencingToken, await client.observe("scheduler", { signal: term.signal }).next()];
const [fencingToken, observed] = await client.lead("scheduler", work, { holder: "a", grace: 1000, onError: console.warn });
assert.deepEqual(observed.value, { holder: "a", fencingToken });

await client.withLockAll(["b", { resource: "a", mode: "shared" }], { wait: 5000 }, async (group) => {
  assert.equal((await client.leader("b")).fencingToken, group.fencingTokens.get("b"));
});
await (await client.lockAll(["a", "b"])).release();
assert.equal(await client.leader("b"), null);

for (const [path, status] of [["/moved", 308], ["/orders", 201]]) {
  const route = () => {
    assert.ok(process.env.RECORD, "the handler ran again");
    return new Response(null, { status, headers: { location: "/orders" } });
  };
  const handler = withIdempotency(route, { client, scope: () => "ann", onLeaseOver: "takeOver" });
  const request = new Request(`http://localhost${path}`, { method: "POST", headers: { "idempotency-key": "k" } });
  assert.equal((await handler(request)).status, status);
}
await client.close();
