import assert from "node:assert/strict";
import { describe, it } from "node:test";
import {
  Cancelled,
  ClaimlockError,
  LeaseLost,
  NoEffect,
  NotStored,
  proto,
  ResponseGone,
  StoredResponse,
  Uncertain,
} from "../src/index.js";
import { fixedTokens } from "../src/testing.js";
import { claimed, errorOf, fired, serverAndClient, unique } from "./support.js";

const { client } = await serverAndClient();

describe("claims", () => {
  it("runs once and replays", async () => {
    const key = unique("key");
    let runs = 0;
    const work = () => ({ order: ++runs, at: new Date(0), nothing: undefined });
    const first = await client.idempotent({ key, onLeaseOver: "takeOver", json: { amount: 100 } }, work);
    const second = await client.idempotent({ key, onLeaseOver: "takeOver", json: { amount: 100 } }, work);
    // Both callers receive the JSON round trip of the value.
    const value = { order: 1, at: "1970-01-01T00:00:00.000Z" };
    assert.deepEqual(first, { value, replayed: false });
    assert.deepEqual(second, { value, replayed: true });
  });

  for (const [what, value] of [
    ["nothing", undefined],
    ["null", null],
    ["a text", "text"],
    ["a list", [1, { a: false }]],
    [
      "a response",
      new StoredResponse(201, Buffer.from([0, 255]), [
        ["Location", "/orders/1"],
        ["X-Name", "\u00e9"],
      ]),
    ],
  ] as const) {
    it(`replays ${what}`, async () => {
      const key = unique("key");
      const first = await client.idempotent<unknown>({ key, onLeaseOver: "takeOver" }, () => value);
      const second = await client.idempotent<unknown>({ key, onLeaseOver: "takeOver" }, () =>
        assert.fail("it is done"),
      );
      for (const { value: given } of [first, second]) {
        if (value instanceof StoredResponse) {
          assert(given instanceof StoredResponse);
          assert.deepEqual([given.status, given.headers, [...given.body]], [201, value.headers, [0, 255]]);
        } else {
          assert.deepEqual(given, value);
        }
      }
    });
  }

  it("stores and restores a reference", async () => {
    const key = unique("key");
    const people = new Map([[7, { name: "Anna", born: new Date(0) }]]);
    const find = (id: number) => people.get(id) ?? assert.fail(`${id}`);
    const ask = (work: () => { name: string; born: Date }) =>
      client.idempotent({ key, onLeaseOver: "takeOver" }, work, { storeAs: () => 7, restore: async (id) => find(id) });
    assert.deepEqual(await ask(() => find(7)), { value: find(7), replayed: false });
    people.set(7, { name: "Anne", born: new Date(0) });
    assert.deepEqual(await ask(() => assert.fail("it is done")), { value: find(7), replayed: true });
    const stored = await client.begin({ key, onLeaseOver: "takeOver" });
    assert(stored.outcome === "replay");
    assert.equal(stored.response?.text(), "7");
  });

  for (const [what, failure] of [
    ["an error is thrown", new Error("a bug")],
    ["a call fails", new ClaimlockError("UNAVAILABLE", "no answer")],
    ["a lock is lost", new LeaseLost("TAKEN_OVER", "a lock of its own")],
  ] as const) {
    it(`completes if ${what} during storeAs`, async () => {
      const request = { key: unique("key"), lease: 2_000, onLeaseOver: "takeOver" } as const;
      const reference = { storeAs: () => Promise.reject(failure), restore: () => 1 };
      const error = await errorOf(client.idempotent(request, () => 1, reference));
      assert(error instanceof NotStored, error.stack);
      assert.deepEqual([error.completed, error.result, error.cause], [true, 1, failure]);
      const again = await errorOf(client.idempotent(request, () => assert.fail("it is done"), reference));
      assert(again instanceof ResponseGone, again.stack);
    });
  }

  it("reports a loss during storeAs", async () => {
    const request = { key: unique("key"), token: unique("token-of-this-claim"), onLeaseOver: "takeOver" } as const;
    const storeAs = async () => {
      await client.abandon({ key: request.key, claimToken: request.token, effect: proto.AbandonEffect.NONE });
      throw new Error("a bug");
    };
    const error = await errorOf(client.idempotent(request, () => 1, { storeAs, restore: () => 1 }));
    assert(error instanceof LeaseLost, error.stack);
    assert.deepEqual([error.afterWork, error.result, error.reason], [true, 1, "RELEASED"]);
  });

  it("rethrows the work's own error", async () => {
    const request = { key: unique("key"), onLeaseOver: "takeOver" } as const;
    for (const failure of [new Error("a bug"), new NoEffect("the card was declined")]) {
      assert.equal(await errorOf(client.idempotent(request, () => Promise.reject(failure))), failure);
    }
  });

  it("nested NoEffect keeps the claim", async () => {
    const outer = { key: unique("key"), onLeaseOver: "markUncertain" } as const;
    const inner = { ...outer, key: unique("key") };
    await errorOf(client.idempotent(outer, () => client.idempotent(inner, () => Promise.reject(new NoEffect("no")))));
    assert.equal((await client.idempotent(inner, () => 1)).value, 1);
    assert((await errorOf(client.idempotent(outer, () => 1))) instanceof Uncertain);
  });

  it("reports finished work after a takeover", async () => {
    const key = unique("key");
    const error = await errorOf(
      client.idempotent({ key, onLeaseOver: "takeOver", lease: 30_000 }, async (claim) => {
        // To the client, this looks like an operator action or an expired lease.
        await client.abandon({ key, claimToken: claim.token, effect: proto.AbandonEffect.NONE });
        return 1;
      }),
    );
    assert(error instanceof LeaseLost);
    assert.deepEqual([error.afterWork, error.result, error.reason], [true, 1, "RELEASED"]);
  });

  it("completes an oversized result", async () => {
    const key = unique("key");
    const big = "x".repeat(2 << 20);
    const error = await errorOf(client.idempotent({ key, onLeaseOver: "takeOver" }, () => big));
    assert(error instanceof NotStored, String(error));
    assert.deepEqual([error.completed, error.result], [true, big]);
    assert((error.cause as ClaimlockError).reason === "TOO_LARGE");
    assert((await errorOf(client.idempotent({ key, onLeaseOver: "takeOver" }, () => 2))) instanceof ResponseGone);
  });

  it("cancels before or during the work", async () => {
    const key = unique("key");
    const gone = AbortSignal.abort(new Error("hung up"));
    const error = await errorOf(
      client.idempotent({ key, onLeaseOver: "takeOver", signal: gone }, () => assert.fail("nobody wants it")),
    );
    assert(error instanceof Cancelled);
    assert.equal(error.name, "AbortError");
    assert.equal(error.nothingHappened, true);

    const giveUp = new AbortController();
    const working = client.idempotent({ key, onLeaseOver: "takeOver", signal: giveUp.signal }, async (claim) => {
      giveUp.abort(new Error("hung up"));
      throw await fired(claim.signal);
    });
    assert.equal((await errorOf(working)).message, "hung up");
    // The claim was abandoned in the background.
    const { value } = await client.idempotent(
      { key, onLeaseOver: "takeOver", wait: 10_000 },
      (claim) => claim.takenOver,
    );
    assert.equal(value, true);
  });

  it("stores a result despite an abort", async () => {
    const key = unique("key");
    const giveUp = new AbortController();
    const done = await client.idempotent({ key, onLeaseOver: "takeOver", signal: giveUp.signal }, () => {
      giveUp.abort();
      return 1;
    });
    assert.deepEqual(done, { value: 1, replayed: false });
    assert((await client.idempotent({ key, onLeaseOver: "takeOver" }, () => 2)).replayed);
  });

  it("abandons an unsettled claim", async () => {
    const key = unique("key");
    {
      await using claim = await claimed(client, { key, onLeaseOver: "takeOver", lease: 30_000 });
      assert.equal(claim.attempt, 1);
    }
    const next = await claimed(client, { key, onLeaseOver: "takeOver", lease: 30_000 });
    assert.deepEqual([next.attempt, next.takenOver], [2, true]);
    await next.complete();
    assert((await errorOf(client.idempotent({ key, onLeaseOver: "takeOver" }, () => 1))) instanceof ResponseGone);
  });

  it("accepts custom and fixed tokens", async () => {
    const key = unique("key");
    using tokens = fixedTokens("claims-test");
    const claim = await claimed(client, { key, onLeaseOver: "takeOver", lease: 30_000 });
    assert.equal(claim.token, "claims-test-0000000000000001");
    const again = await client.begin({ key, onLeaseOver: "takeOver", token: tokens.made[0] });
    assert(again.outcome === "claimed");
    assert.equal(again.claim.alreadyHeld, true);
    await claim.abandon("none");
    const spent = await client.begin({ key, onLeaseOver: "takeOver", token: tokens.made[0] });
    assert(spent.outcome === "lost");
    assert.equal(spent.loss.reason, "RELEASED");
  });

  it("explains an invalid request", async () => {
    const bad = await errorOf(client.begin({ key: "line\nbreak", onLeaseOver: "takeOver" }));
    assert(bad instanceof ClaimlockError);
    assert.deepEqual([bad.kind, bad.reason, bad.fields[0]?.field], ["INVALID", "INVALID_FIELD", "key"]);
    assert.equal(bad.nothingHappened, true);
    for (const request of [
      { key: "k", lease: Number.NaN },
      { key: "k", wait: -1 },
      { key: "k", json: 1, body: "1" },
      { key: "k", timeout: 0 },
    ]) {
      const error = await errorOf(client.begin({ ...request, onLeaseOver: "takeOver" }));
      assert(error instanceof ClaimlockError && error.kind === "INVALID", String(error));
    }
  });
});
