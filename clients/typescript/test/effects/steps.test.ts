import assert from "node:assert/strict";
import { test } from "node:test";
import type { PoolClient } from "pg";
import { transaction } from "../../conformance/transaction.js";
import { fence } from "../../src/effects/fence.js";
import { type StepContext, StepRunner } from "../../src/effects/steps.js";
import { type Fence, requireClaim, type SqlExecutor } from "../../src/effects.js";
import { CallPending, type Claim, InFlight, LeaseLost, NoEffect, Uncertain } from "../../src/index.js";
import { unique } from "../support.js";
import { adapters, type Handler } from "../web/adapters.js";
import { gate, kindOf, listen, world } from "../web/support.js";
import { claimed, executor, never, postgres, timesOut } from "./support.js";

const { pool } = await postgres();
const w = world();
const options = () => ({ client: w.client, shared: true, onLeaseOver: "takeOver" }) as const;
const noEffect = () => Promise.reject(new NoEffect("not sent"));
const fenced = (holder: Fence) => transaction(pool, (tx) => holder.fence(tx));

const reactions = {
  caught: () => new Response("declined", { status: 402 }),
  thrown: (error: unknown) => Promise.reject(error),
  streamed: () => new Response("x".repeat(10_000)),
};
for (const [name, adapter] of Object.entries(adapters)) {
  for (const [reaction, react] of Object.entries(reactions)) {
    test(`${name}: pending call, ${reaction}`, async (t) => {
      const errors: unknown[] = [];
      const handler: Handler = (claim) =>
        requireClaim(claim)
          .callOnce<string>(pool, "charge", { ...timesOut, recover: () => "paid" })
          .then((result) => new Response(result), react);
      const onStoreError = ({ error }: { error?: unknown }) => errors.push(error);
      const post = await listen(t, await adapter(handler, { ...options(), maxResponse: 5000, onStoreError }));
      if (reaction === "streamed") {
        await assert.rejects(post(), { code: "ECONNRESET" });
      } else {
        const response = await post();
        assert.deepEqual([kindOf(response), response.headers["retry-after"]], ["in-flight", "1"]);
      }
      assert.equal((await post()).text, "paid");
      assert.ok(errors.length === 1 && errors[0] instanceof CallPending);
    });
  }
}

for (const [name, adapter] of Object.entries(adapters)) {
  test(`${name}: a response is not stored before the commit`, async (t) => {
    const tx = await pool.connect();
    t.after(() => tx.release(true));
    await tx.query("BEGIN");
    const errors: unknown[] = [];
    const handler: Handler = async (claim) => new Response(await requireClaim(claim).once(tx, "order", () => "placed"));
    const onStoreError = ({ error }: { error?: unknown }) => errors.push(error);
    const post = await listen(t, await adapter(handler, { ...options(), onLeaseOver: "markUncertain", onStoreError }));
    assert.deepEqual([kindOf(await post()), kindOf(await post()), errors.length], ["in-flight", "uncertain", 1]);
    assert.match(String(errors), /still open/);
  });
}

test("a transaction that has ended allows completion", async () => {
  for (const end of [(tx: PoolClient) => tx.query("COMMIT AND CHAIN"), (tx: PoolClient) => tx.query("ROLLBACK")]) {
    const claim = await claimed(w.client);
    await transaction(pool, async (tx) => {
      await claim.once(tx, "order", () => 1);
      await end(tx);
      await claim.complete();
    });
  }
  const claim = await claimed(w.client);
  await assert.rejects(transaction(pool, (tx) => claim.once(tx, "order", () => 1).then(timesOut.run)));
  await claim.complete();
});

const pending = (claim: Claim) => claim.callOnce(pool, "charge", timesOut);
const running = (claim: Claim, run: () => unknown) => claim.callOnce(pool, "charge", { run, recover: never });
const unstorable = (type: string) => ({
  kind: "INVALID",
  message: new RegExp(`reference [0-9a-f]{32} has happened, but its result of type ${type} `),
});
const failures: [string, (claim: Claim) => Promise<unknown>, object][] = [
  ["a caught pending call", (claim) => pending(claim).catch(() => "declined"), CallPending],
  ["NoEffect after a pending call", (claim) => pending(claim).catch(noEffect), CallPending],
  ["a repeated pending call", (claim) => pending(claim).catch(() => pending(claim)), CallPending],
  ["NoEffect from run", (claim) => running(claim, noEffect), NoEffect],
  ["NoEffect from once", (claim) => transaction(pool, (tx) => claim.once(tx, "order", noEffect)), NoEffect],
  [
    "a nested NoEffect",
    (claim) => running(claim, () => w.client.idempotent({ key: "in", onLeaseOver: "takeOver" }, noEffect)),
    CallPending,
  ],
  ["an unsupported result", (claim) => running(claim, () => new WeakMap()), unstorable("WeakMap")],
  ["an oversized result", (claim) => running(claim, () => "x".repeat(70_000)), unstorable("String")],
  ["a zero timeout", (claim) => claim.callOnce(pool, "a", { ...timesOut, starvationTimeout: 0 }), /starvationTimeout/],
  ["a missing recover", (claim) => claim.callOnce(pool, "charge", { run: never } as never), /recover/],
  ["another database", (claim) => claim.once({ query: never } as never, "order", never).catch(String), /PostgreSQL/],
];
for (const [name, work, expected] of failures) {
  test(`${name} neither completes nor frees the key`, async () => {
    const request = { key: unique("key"), onLeaseOver: "markUncertain" } as const;
    await assert.rejects(w.client.idempotent(request, work), expected);
    await assert.rejects(w.client.idempotent(request, never), Uncertain);
  });
}

test("a running call prevents completion", async () => {
  const claim = await claimed(w.client);
  const [sent, paid] = [gate(), gate()];
  const call = running(claim, () => {
    sent.open();
    return paid.opened;
  });
  await sent.opened;
  await assert.rejects(claim.complete(), InFlight);
  paid.open();
  await call;
  await assert.rejects(claim.complete(), InFlight);
  await running(await claimed(w.client, claim.key), never);
});

test("no step starts under a deferred completion", async () => {
  await using claim = await claimed(w.client);
  await assert.rejects(claim.complete(undefined, { signal: AbortSignal.abort() }), { kind: "CANCELLED" });
  await assert.rejects(running(claim, never), LeaseLost);
});

test("results keep their types", async () => {
  for (const value of [undefined, null, '27" \\n \0', { id: 2n ** 63n }, new Set([1]), { $claimlock: "BigInt" }]) {
    const key = unique("key");
    for (const work of [() => value, never]) {
      await using claim = await claimed(w.client, key);
      assert.deepEqual(await transaction(pool, (tx) => claim.once(tx, "order", work)), value);
      assert.deepEqual(await running(claim, work), value);
    }
  }
});

test("a Date is a string on the first attempt", async () => {
  assert.equal(await running(await claimed(w.client), () => new Date(0)), "1970-01-01T00:00:00.000Z");
});

test("a loop around a call is warned against a try number", async () => {
  const claim = await claimed(w.client);
  await running(claim, () => "paid");
  await assert.rejects(running(claim, never), { kind: "INVALID", message: /retry wrapper.*try number/ });
});

test("a leader fences only during its term", async () => {
  const stop = new AbortController();
  const untilError = { signal: stop.signal, onError: (error: unknown) => stop.abort(error) };
  const ended = await w.client.lead(unique("leader"), (term) => fenced(term).then(() => term), untilError);
  await assert.rejects(fenced(ended), LeaseLost);
});

test("a group fences every lock", async () => {
  await w.client.withLockAll([], {}, fenced);
  await using group = await w.client.lockAll(["b", "a"]);
  await fenced(group);
  const { rows } = await pool.query("SELECT * FROM claimlock_fences WHERE resource IN ('a', 'b')");
  assert.deepEqual(new Map(rows.map((row) => [row.resource, BigInt(row.token)])), group.fencingTokens);
  await pool.query("UPDATE claimlock_fences SET token = token + 1 WHERE resource = 'b'");
  await assert.rejects(fenced(group), LeaseLost);
});

test("both forms of a name and an adopted lock share a fence", async () => {
  const lock = await w.client.lock("digest:Zoë", { lease: 60_000, renew: false });
  await fenced(lock);
  const adopted = await w.client.adoptLock(lock.handOver());
  await assert.rejects(fenced(lock), { reason: "RELEASED" });
  await fenced(adopted);
  await adopted.release();
  await using hashed = await w.client.lock(lock.resource);
  await fenced(hashed);
  const { rows } = await pool.query("SELECT resource, token FROM claimlock_fences WHERE resource ~ '^(utf8|digest)'");
  assert.deepEqual(rows, [{ resource: hashed.resource, token: String(hashed.fencingToken) }]);
});

test("fence refuses shared locks", async () => {
  const refusal = { kind: "INVALID", message: /shared/ };
  await assert.rejects(w.client.withLock("d", { mode: "shared" }, fenced), refusal);
  await assert.rejects(w.client.withLockAll(["c", { resource: "d", mode: "shared" }], {}, fenced), refusal);
});

test("idleTimeout applies to the transaction", async () => {
  const claim = await claimed(w.client);
  const show = (tx: SqlExecutor) => tx.queryText("SHOW idle_in_transaction_session_timeout", []);
  assert.equal(await transaction(pool, (tx) => claim.once(executor(tx), "a", show, { idleTimeout: 90_000 })), "90s");
});

test("a grant without an identity is refused", async () => {
  const steps = new StepRunner({ step: { claim: "" } } as StepContext);
  await assert.rejects(steps.once(pool, "a", never), { kind: "DEFECT", message: /no identity/ });
  await assert.rejects(fence(pool, [{ tenant: "" } as never]), { kind: "DEFECT", message: /no tenant/ });
});

test("a request without a claim is refused", () => {
  assert.throws(() => requireClaim(undefined), { kind: "INVALID" });
});
