import assert from "node:assert/strict";
import { once } from "node:events";
import { type AddressInfo, connect, createServer } from "node:net";
import { type TestContext, test } from "node:test";
import { Claimlock } from "../src/index.js";
import { service, until } from "./support.js";

/** Starts a server behind a proxy that stops forwarding on every connection that has carried the word "burst". */
async function congested(t: TestContext) {
  const server = await service();
  t.after(() => server.stop());
  const seen = { forwarded: "", stuck: "" };
  const proxy = createServer((client) => {
    const upstream = connect(Number(new URL(server.endpoint).port), "127.0.0.1").on("error", () => {});
    let isStuck = false;
    upstream.pipe(client);
    client.on("error", () => {}).on("close", () => upstream.destroy());
    client.on("data", (chunk) => {
      isStuck ||= chunk.includes("burst");
      seen[isStuck ? "stuck" : "forwarded"] += chunk.toString("latin1");
      if (!isStuck) {
        upstream.write(chunk);
      }
    });
  });
  await once(proxy.listen(0, "127.0.0.1"), "listening");
  t.after(() => void proxy.close());
  return { proxy, seen, endpoint: `http://127.0.0.1:${(proxy.address() as AddressInfo).port}` };
}

for (const pipeline of [false, true]) {
  test(`renewals bypass a burst, pipeline: ${pipeline}`, async (t) => {
    const { seen, endpoint } = await congested(t);
    await using client = new Claimlock({ endpoint, pipeline, callTimeout: 60_000 });
    // Unlike a lock, a claim survives a late renewal.
    const attempt = await client.begin({ key: "held-key", onLeaseOver: "takeOver", lease: 6000 });
    assert(attempt.outcome === "claimed");
    const lock = { resource: "held-lock", lockToken: "one-execution-0001", lease: { seconds: 600n } };
    await client.acquireLock(lock);

    void Promise.allSettled(Array.from({ length: 100 }, (_, at) => client.claim({ key: `burst-${at}` })));
    await until("the burst is stuck", () => seen.stuck !== "");
    seen.forwarded = "";
    await until("the claim is renewed", () => (seen.forwarded + seen.stuck).includes("held-key"));
    assert(!seen.stuck.includes("held-"));
    await attempt.claim.saveCheckpoint("half");
    assert.equal((await client.renewLock(lock)).outcome.case, "renewed");
    assert(!seen.stuck.includes("held-"));
  });
}

for (const failure of ["refused", "closed"]) {
  test(`renewals share a connection if the second is ${failure}`, async (t) => {
    const { proxy, endpoint } = await congested(t);
    await using client = new Claimlock({ endpoint, callTimeout: 30_000 });
    const lock = { resource: "held-lock", lockToken: "one-execution-0001", lease: { seconds: 600n } };
    await client.acquireLock(lock);
    if (failure === "refused") {
      proxy.close();
    } else {
      proxy.maxConnections = 1;
    }
    assert.equal((await client.renewLock(lock)).outcome.case, "renewed");
  });
}
