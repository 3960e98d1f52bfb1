import assert from "node:assert/strict";
import { after, describe, it } from "node:test";
import { Claimlock, type HeldLock, LeaseLost, type LockOptions } from "../src/index.js";
import { errorOf, fired, pause, serverAndClient, stall, unique, until } from "./support.js";

const { running, client } = await serverAndClient();

describe("locks", () => {
  const other = new Claimlock({ endpoint: running.endpoint });
  after(() => other.close());

  const acquired = async (...asked: Parameters<Claimlock["tryLock"]>) => {
    const lock = await client.tryLock(...asked);
    assert(lock !== undefined);
    return lock;
  };

  it("locks up to 1,000 resources", async () => {
    const names = Object.freeze(["__proto__", ...Array.from({ length: 999 }, () => unique("member"))]);
    await assert.rejects(client.lockAll([...names, "extra"]), { kind: "INVALID" });
    await assert.rejects(client.lockAll("abc" as never), { kind: "INVALID" });
    const first = await client.withLockAll(names, {}, (group) => group.fencingTokens.get("__proto__"));
    await using group = await other.lockAll(names, { wait: 0 });
    assert(first !== undefined && first < (group.fencingTokens.get("__proto__") ?? 0n));
    assert.equal(group.release.constructor.name, "AsyncFunction");
    await assert.rejects(client.lockAll(names, { wait: 0 }), { resource: "__proto__", message: /is held;/ });
  });

  it("a fixed block that stalls past expiry does not release", async () => {
    const [scoped, disposed] = [unique("resource"), unique("resource")];
    const options = { lease: 1500, lockDelay: 60_000, renew: false } as const;
    const blocks = async () => {
      await using _lock = await client.lock(disposed, options);
      stall(1600);
    };
    await assert.rejects(blocks, { reason: "NOT_RENEWED" });
    await assert.rejects(
      client.withLock(scoped, options, () => stall(1600)),
      { reason: "NOT_RENEWED" },
    );
    assert.deepEqual([await other.tryLock(scoped), await other.tryLock(disposed)], [undefined, undefined]);
  });

  it("a block does not release a lock that it handed over", async () => {
    const ticket = await client.withLock(unique("resource"), { lease: 60_000, renew: false }, (lock) =>
      lock.handOver(),
    );
    await using adopted = await other.adoptLock(ticket);
    const renewed = await other.adoptLock(adopted.handOver(), { renew: true });
    // @ts-expect-error Only a fixed lock can be handed over.
    assert.throws(() => renewed.handOver(), { kind: "INVALID" });
    renewed.leave();
    await adopted.release();
    await assert.rejects(adopted.renew(), { reason: "RELEASED" });
    assert.equal(await client.tryLock(adopted.resource), undefined);
  });

  it("close rolls back a fixed group", async () => {
    const closing = new Claimlock({ endpoint: running.endpoint });
    const [first, second] = [unique("a"), unique("b")];
    await using _blocker = await client.lock(second);
    const group = assert.rejects(closing.lockAll([first, second], { lease: 60_000, renew: false }), {
      reason: "CLOSED",
    });
    await until("the first lock is held", async () => (await client.leader(first)) !== null);
    await Promise.all([closing.close(), group]);
    assert.equal(await client.leader(first), null);
  });

  it("mocks need no fixed locks", async () => {
    await using held: HeldLock = await client.lock(unique("resource"));
    const mock: Pick<Claimlock, "lock" | "withLock"> = {
      lock: async (_resource, _options) => held,
      withLock: async (_resource, _options, work) => work(held),
    };
    // @ts-expect-error Only a fixed lock can be handed over.
    const handOver = () => mock.withLock("r", {}, (lock) => lock.handOver());
    await assert.rejects(handOver, { kind: "INVALID" });
  });

  it("term end and errors at close", async () => {
    const closing = new Claimlock({ endpoint: running.endpoint });
    assert((await closing.lead(unique("term"), ({ signal }) => signal)).aborted);
    const errors: unknown[] = [];
    const work = ({ signal }: { signal: AbortSignal }) => {
      setImmediate(() => closing.close());
      return fired(signal).then(() => Promise.reject("flush failed"));
    };
    await assert.rejects(closing.lead(unique("term"), work, { onError: (error) => errors.push(error) }));
    assert.deepEqual(errors, ["flush failed"]);
  });

  it("ends groups and campaigns at close", async () => {
    const closing = new Claimlock({ endpoint: running.endpoint });
    const scoped = errorOf(closing.withLockAll(["a", "b"], { endOnClose: true }, ({ signal }) => fired(signal)));
    const lead = () => closing.lead("c", ({ signal }) => fired(signal), { endOnClose: true, onError() {} });
    const campaigns = [lead(), lead()].map((campaign) => assert.rejects(campaign, { reason: "CLOSED" }));
    await closing.lockAll(["d", "e", "f"], { endOnClose: true, lockDelay: 0 });
    await pause(500); // The leases attach to the keep-alive stream.
    await Promise.all([closing.close(), scoped, ...campaigns]);
    await other.withLockAll([..."abcdef"], { wait: 5000 }, () => {});
  });

  it("endOnClose waits for work to stop", async () => {
    const closing = new Claimlock({ endpoint: running.endpoint });
    const start = (name: string, work: (signal: AbortSignal) => unknown) =>
      new Promise<void>((started) => {
        errorOf(closing.withLock(name, { endOnClose: true }, ({ signal }) => Promise.all([started(), work(signal)])));
      });
    await start("continues", () => new Promise(() => {}));
    await start("stops", fired);
    await closing.lock("manual", { endOnClose: true, lockDelay: 0 });
    await closing.close();
    await other.lock("stops", { wait: 5000 });
    await other.lock("manual", { wait: 5000 });
    assert.equal(await other.tryLock("continues"), undefined);
  });

  it("waits indefinitely by default", async () => {
    const resource = unique("resource");
    const first = await acquired(resource);
    const waiting = [other.lock(resource), other.withLock(resource, {}, () => undefined)];
    assert.equal(await Promise.race([...waiting, pause(500).then(() => "still waiting")]), "still waiting");
    await first.release();
    await (await waiting[0])?.release();
    await waiting[1];
  });

  it("renews, then releases at block exit", async () => {
    const resource = unique("resource");
    {
      await using lock = await acquired(resource, { lease: 2000 });
      await pause(3000);
      assert.equal(lock.signal.aborted, false);
      assert.equal(await other.tryLock(resource), undefined);
    }
    await (await acquired(resource)).release();
  });

  it("returns the work's result", async () => {
    const resource = unique("resource");
    const done = await client.withLock(resource, {}, async (lock) => {
      assert.equal(await other.tryLock(resource), undefined);
      return lock.fencingToken;
    });
    assert.equal(typeof done, "bigint");
    const failed = new Error("a bug");
    assert.equal(await errorOf(client.withLock(resource, {}, () => Promise.reject(failed))), failed);
    await (await acquired(resource)).release();
  });

  it("a loss aborts and rejects at once", async () => {
    const resource = unique("resource");
    let signal: AbortSignal | undefined;
    const working = client.withLock(resource, { lease: 30_000 }, async (lock) => {
      signal = lock.signal;
      // The first renewal, within a second, detects this.
      await other.releaseLock({ resource, lockToken: lock.token });
      await new Promise(() => {});
    });
    const error = await errorOf(working);
    assert(error instanceof LeaseLost);
    assert.equal(error.reason, "RELEASED");
    assert.equal(signal?.reason, error);
  });

  it("rejects a result after a loss", async () => {
    const resource = unique("resource");
    const lost = await errorOf(
      client.withLock(resource, { lease: 1500 }, () => {
        stall(1600);
        return 1;
      }),
    );
    assert(lost instanceof LeaseLost);
    assert.equal(lost.reason, "NOT_RENEWED");
  });

  it("expires during an event loop stall", async () => {
    const lock = await acquired(unique("resource"), { lease: 1500 });
    const { signal } = lock;
    const heard: unknown[] = [];
    signal.addEventListener("abort", () => heard.push(signal.reason));
    assert.equal(signal.aborted, false);
    stall(1600);
    // No timer has fired yet, but a check still reports the loss.
    assert.equal(signal.aborted, true);
    assert(signal.reason instanceof LeaseLost);
    assert.equal((lock.signal.reason as LeaseLost).reason, "NOT_RENEWED");
    assert.throws(() => signal.throwIfAborted(), LeaseLost);
    assert.equal(heard.length, 1);
    assert.equal(AbortSignal.any([signal]).aborted, true);

    const thrown = (await acquired(unique("resource"), { lease: 1500 })).signal;
    thrown.throwIfAborted();
    stall(1600);
    assert.throws(() => thrown.throwIfAborted(), LeaseLost);

    const unasked = await acquired(unique("resource"), { lease: 1500, lockDelay: 0 });
    const lost = fired(unasked.signal);
    stall(1600);
    assert.equal(((await lost) as LeaseLost).reason, "NOT_RENEWED");
    assert((await errorOf(unasked.release())) instanceof LeaseLost);
  });

  it("only claims resume after expiry", async () => {
    const key = unique("key");
    const { value } = await client.idempotent({ key, onLeaseOver: "takeOver", lease: 1500 }, async (claim) => {
      stall(1600);
      await pause(300);
      assert.equal(claim.signal.aborted, true);
      return "done";
    });
    assert.equal(value, "done");
  });

  it("an abort signals and awaits work", async () => {
    const resource = unique("resource");
    const giveUp = new AbortController();
    const working = client.withLock(resource, { signal: giveUp.signal }, async (lock) => {
      giveUp.abort(new Error("hung up"));
      assert.equal(((await fired(lock.signal)) as Error).message, "hung up");
      return "cleaned up";
    });
    assert.equal(await working, "cleaned up");
    await (await acquired(resource)).release();
  });

  it("leave keeps the lock", async () => {
    const resource = unique("resource");
    const lock = await acquired(resource, { lease: 2000, lockDelay: 0 });
    lock.leave();
    assert.equal(await client.tryLock(resource), undefined);
    const next = await client.lock(resource, { wait: 3500 });
    assert(next.fencingToken > lock.fencingToken);
    await next.release();
  });

  it("only a renewed lease has a default lock delay", async () => {
    const cases: [LockOptions, seconds: number][] = [
      [{}, 5],
      [{ endOnClose: true }, 10],
      [{ lockDelay: 0 }, 0],
      [{ lockDelay: 20_000 }, 20],
      [{ renew: false }, 0],
    ];
    const check = async ([options, seconds]: (typeof cases)[number]) => {
      const [single, member] = [unique("resource"), unique("resource")];
      const terms = { lease: 2000, ...options };
      (await client.lock(single, terms)).leave();
      (await client.lockAll([member], terms)).leave();
      await pause(2000 + Math.max(1000, seconds * 400));
      for (const resource of [single, member]) {
        await using lock = await other.tryLock(resource);
        assert.equal(lock === undefined, seconds > 0, JSON.stringify(options));
      }
    };
    await Promise.all(cases.map(check));
  });

  it("a loss reaches the reader of a suspended generator", async () => {
    async function* rows() {
      await using lock = await client.lock(unique("resource"));
      yield lock;
    }
    for (const resume of ["next", "return"] as const) {
      const reader = rows();
      const { resource, token, signal } = (await reader.next()).value as HeldLock;
      await client.releaseLock({ resource, lockToken: token });
      await fired(signal);
      await assert.rejects(reader[resume](), LeaseLost);
    }
  });

  it("close aborts held signals", async () => {
    const closing = new Claimlock({ endpoint: running.endpoint });
    const lock = await closing.lock(unique("resource"));
    const lost = fired(lock.signal);
    await closing.close();
    await closing.close();
    assert.equal(((await lost) as LeaseLost).reason, "NOT_RENEWED");
    await assert.rejects(closing.tryLock("resource"), { reason: "CLOSED" });
  });
});
