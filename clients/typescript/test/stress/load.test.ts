import assert from "node:assert/strict";
import { setMaxListeners } from "node:events";
import { afterEach, beforeEach, describe, it } from "node:test";
import { Claimlock } from "../../src/index.js";
import type { TestServer } from "../../src/testing.js";
import { pause, runScript, service, unique, until } from "../support.js";

describe("a client under load", () => {
  let running: TestServer;
  beforeEach(async () => {
    running = await service();
  });
  afterEach(() => running.stop());

  it("excess waiters block no claim", async () => {
    await using waiting = new Claimlock({ endpoint: running.endpoint, callTimeout: 60_000 });
    const giveUp = new AbortController();
    setMaxListeners(0, giveUp.signal);
    const held = await waiting.lock("wanted-by-many", { lease: 600_000 });
    const waiters: Promise<unknown>[] = [];
    while (waiters.length < 1_010) {
      waiters.push(
        waiting.lock("wanted-by-many", { wait: 600_000, timeout: 60_000, signal: giveUp.signal }).catch(() => {}),
      );
      if (waiters.length % 20 === 0) {
        await pause(10);
      }
    }
    // By then, every call is waiting on the server.
    await pause(1_000);
    try {
      const done = await waiting.idempotent({ key: "amid-waiters", onLeaseOver: "takeOver" }, () => "done");
      assert.deepEqual(done, { value: "done", replayed: false });
    } finally {
      giveUp.abort();
      await Promise.all(waiters);
      await held.release();
    }
  });

  it("settles during a waiter burst", async () => {
    await using client = new Claimlock({ endpoint: running.endpoint, callTimeout: 60_000 });
    const resource = unique("resource");
    const lock = await client.lock(resource, { lease: 600_000 });
    const attempt = await client.begin({ key: unique("key"), onLeaseOver: "takeOver", lease: 600_000 });
    assert(attempt.outcome === "claimed");
    // The first waiter may get the lock before the client closes.
    const waiting = Promise.allSettled(
      Array.from({ length: 1100 }, (_, at) =>
        client.acquireLock({ resource, lockToken: `${unique("waits")}-${at}`, wait: { seconds: 600n } }),
      ),
    );
    // Neither call may queue behind the waiters.
    await Promise.all([attempt.claim.complete(), lock.release()]);
    assert.equal(lock.signal.aborted, false);
    await client.close();
    await waiting;
  });

  it("matches pipelined responses", async () => {
    await using client = new Claimlock({ endpoint: running.endpoint, pipeline: true, callTimeout: 60_000 });
    const run = unique("many");
    const claims = Array.from({ length: 5000 }, (_, at) => ({ key: `${run}-${at}`, claimToken: `${run}-token-${at}` }));
    const answers = await Promise.all(claims.map((claim) => client.claim(claim)));
    for (const [at, { outcome }] of answers.entries()) {
      assert(outcome.case === "claimed", outcome.case);
      assert.deepEqual([outcome.value.claimToken, outcome.value.alreadyHeld], [claims[at]?.claimToken, false]);
    }
  });

  it("renews 1,000 leases on one stream", async () => {
    const client = new Claimlock({ endpoint: running.endpoint });
    const resource = unique("resource");
    const locks = await Promise.all(
      Array.from({ length: 1000 }, (_, at) => client.lock(`${resource}-${at}`, { lease: 600_000, timeout: 120_000 })),
    );
    const areOnTheStream = async () => {
      const metrics = await (await fetch(`${running.httpEndpoint}/metrics`)).text();
      const leases = [...metrics.matchAll(/^claimlock_leases\{[^}]*\} (\d+)$/gm)].map(([, count]) => Number(count));
      return leases.reduce((sum, count) => sum + count, 0) === 1000;
    };
    await until("all are on the stream", areOnTheStream, 120_000);
    assert.equal(locks.filter(({ signal }) => signal.aborted).length, 0);
    await Promise.all(locks.map((lock) => lock.release({ timeout: 120_000 })));
    await client.close();
  });

  for (const [how, pipeline] of [
    ["", false],
    [" over one stream", true],
  ] as const) {
    it(`10,000 claims leak nothing${how}`, async () => {
      const { code, out, err } = await runScript(
        running,
        `
      const client = Claimlock.fromEnv({ pipeline: ${pipeline} });
      const { signal } = new AbortController();
      const round = async (name, count) => {
        let at = 0;
        const one = async () => {
          while (at < count) {
            at += 1;
            await client.idempotent({ onLeaseOver: "takeOver", key: name + "-" + at, signal }, async (claim) => { claim.signal; return 1; });
          }
        };
        await Promise.all(Array.from({ length: 32 }, one));
      };
      const used = () => { gc(); gc(); return process.memoryUsage().heapUsed; };
      await round(${JSON.stringify(unique("warm"))}, 1000);
      await new Promise((resolve) => setTimeout(resolve, 500));
      const before = used();
      await round(${JSON.stringify(unique("key"))}, 10000);
      await new Promise((resolve) => setTimeout(resolve, 500));
      const { getEventListeners } = await import("node:events");
      console.log(JSON.stringify({
        grown: used() - before,
        listeners: getEventListeners(signal, "abort").length,
        timers: process.getActiveResourcesInfo().filter((what) => what === "Timeout").length,
      }));
    `,
        "--expose-gc",
      );
      assert.deepEqual([code, err], [0, ""]);
      const { grown, listeners, timers } = JSON.parse(out);
      assert.equal(listeners, 0);
      // Only the connection and the keep-alive streams have timers.
      assert(timers < 10, `${timers} timers`);
      assert(grown < 6_000_000, `${grown} bytes for 10,000 claims`);
    });
  }
});
