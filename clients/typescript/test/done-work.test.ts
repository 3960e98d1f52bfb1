import assert from "node:assert/strict";
import { connect, createServer, type Server, type Socket } from "node:net";
import { describe, it } from "node:test";
import { Claimlock, ClaimlockError, LeaseLost, NotStored, StoredResponse } from "../src/index.js";
import { fixedTokens, TestProxy } from "../src/testing.js";
import { claimed, errorOf, fired, freePort, pause, serverAndClient, unique, until } from "./support.js";

// `direct` bypasses the proxy.
const { running, client: direct } = await serverAndClient();

describe("interrupted claims and locks", () => {
  const isReplayed = async (key: string) => {
    const attempt = await direct.begin({ key, onLeaseOver: "takeOver" });
    if (attempt.outcome === "claimed") {
      await attempt.claim.abandon("none");
      assert.fail("somebody may do again what is done");
    }
    return attempt.outcome === "replay" && attempt.response?.text() === "paid";
  };

  for (const [what, giveUp] of [
    ["aborted", () => ({ signal: AbortSignal.timeout(300) })],
    ["timed out", () => ({ timeout: 300 })],
  ] as const) {
    it(`runs once if ${what} during Complete`, async () => {
      await using proxy = await TestProxy.start(running.endpoint);
      await using client = new Claimlock({ endpoint: proxy.endpoint, callTimeout: 30_000 });
      const key = unique("key");
      const working = async () => {
        await using claim = await claimed(client, { key, onLeaseOver: "takeOver" });
        proxy.hold();
        await claim.complete(new StoredResponse(0, "paid"), giveUp());
      };
      const error = await errorOf(working());
      assert(error instanceof ClaimlockError && !error.nothingHappened, error.stack);
      proxy.pass();
      await until("it is stored", () => isReplayed(key));
    });
  }

  it("close retries a failed Complete", async () => {
    await using proxy = await TestProxy.start(running.endpoint);
    const client = new Claimlock({ endpoint: proxy.endpoint, callTimeout: 30_000 });
    const key = unique("key");
    const claim = await claimed(client, { key, onLeaseOver: "takeOver" });
    proxy.cut();
    await errorOf(claim.complete(new StoredResponse(0, "paid"), { timeout: 300 }));
    const closing = client.close();
    proxy.pass();
    await closing;
    assert(await isReplayed(key));
  });

  it("close stores a result after NotStored", async () => {
    await using proxy = await TestProxy.start(running.endpoint);
    const client = new Claimlock({ endpoint: proxy.endpoint, callTimeout: 30_000 });
    const key = unique("key");
    const working = client.idempotent({ key, onLeaseOver: "takeOver", timeout: 3000 }, () => {
      proxy.cut();
      return new StoredResponse(0, "paid");
    });
    assert((await errorOf(working)) instanceof NotStored);
    proxy.pass();
    await client.close();
    assert(await isReplayed(key));
  });

  it("close returns although retries overlap in an outage", async () => {
    await using proxy = await TestProxy.start(running.endpoint);
    const client = new Claimlock({ endpoint: proxy.endpoint, callTimeout: 3000 });
    const claims = await Promise.all(
      Array.from({ length: 20 }, () => claimed(client, { key: unique("key"), onLeaseOver: "takeOver" })),
    );
    proxy.hold();
    for (const each of claims) {
      await using claim = each;
      await errorOf(claim.complete(new StoredResponse(0, "paid"), { timeout: 300 }));
    }
    const start = performance.now();
    await client.close({ timeout: 20_000 });
    // A running retry and the last try take one call timeout each.
    assert(performance.now() - start < 15_000);
  });

  it("close awaits a running Complete", async () => {
    await using proxy = await TestProxy.start(running.endpoint);
    const client = new Claimlock({ endpoint: proxy.endpoint, callTimeout: 30_000 });
    const key = unique("key");
    const claim = await claimed(client, { key, onLeaseOver: "takeOver" });
    proxy.hold();
    const completing = claim.complete(new StoredResponse(0, "paid"));
    const closing = client.close();
    proxy.pass();
    await Promise.all([completing, closing]);
    assert(await isReplayed(key));
  });

  it("a failed lease refresh rolls back", async () => {
    await using relay = await Relay.start(running.endpoint);
    const client = new Claimlock({ endpoint: relay.endpoint, callTimeout: 30_000 });
    await (await client.tryLock(unique("resource")))?.release();
    using tokens = fixedTokens(unique("granted"));
    const key = unique("key");
    const resource = unique("resource");
    relay.hold();
    // The grants arrive after a third of the lease has elapsed.
    const claiming = errorOf(client.begin({ key, lease: 3000, onLeaseOver: "markUncertain", timeout: 4000 }));
    const locking = errorOf(client.tryLock(resource, { lease: 3000, lockDelay: 60_000, timeout: 4000 }));
    await until("they are granted", async () => {
      const [claimToken, lockToken] = tokens.made;
      const claim = await direct.renewClaim({ key, claimToken, lease: { seconds: 3n } });
      const lock = await direct.renewLock({ resource, lockToken, lease: { seconds: 3n } });
      return claim.outcome.case === "renewed" && lock.outcome.case === "renewed";
    });
    await pause(1100);
    relay.goAway();
    for (const error of [await claiming, await locking]) {
      assert(error instanceof ClaimlockError, error.stack);
      assert.deepEqual([error.kind, error.nothingHappened], ["UNAVAILABLE", false]);
    }
    await relay.comeBack();
    await client.close();
    const attempt = await direct.begin({ key, onLeaseOver: "takeOver" });
    assert.equal(attempt.outcome, "claimed");
    assert(await direct.tryLock(resource));
  });

  it("abandon aborts the signal first", async () => {
    const key = unique("key");
    const claim = await claimed(direct, { key, onLeaseOver: "takeOver" });
    const { signal } = claim;
    const abandoning = claim.abandon("unknown");
    assert(signal.aborted);
    assert(signal.reason instanceof LeaseLost);
    assert.equal(signal.reason.reason, "RELEASED");
    await abandoning;

    let other: Promise<unknown> | undefined;
    const failing = direct.idempotent({ key, onLeaseOver: "takeOver" }, ({ signal }) => {
      other = fired(signal);
      // As with Promise.all, the other parts keep running.
      throw new Error("one part of it failed");
    });
    assert.match((await errorOf(failing)).message, /one part/);
    assert((await other) instanceof LeaseLost);
  });

  it("a lost lock keeps its delay", async () => {
    await using proxy = await TestProxy.start(running.endpoint);
    await using client = new Claimlock({ endpoint: proxy.endpoint });
    const resource = unique("resource");
    const block = async () => {
      await using lock = await client.lock(resource, { lease: 1500, lockDelay: 60_000 });
      proxy.cut();
      await fired(lock.signal);
      proxy.pass();
    };
    assert((await errorOf(block())) instanceof LeaseLost);
    await client.close();
    assert.equal(await direct.tryLock(resource), undefined);
  });
});

/** An HTTP/2 GOAWAY frame: calls in flight continue, and new ones are refused. */
const GO_AWAY = Buffer.from("0000080700000000007fffffff00000000", "hex");

/** A proxy that is replaced by another, as in a deployment. */
class Relay implements AsyncDisposable {
  readonly #upstream: URL;
  readonly #clients = new Map<Socket, Buffer[]>();
  #server: Server;
  #port = 0;
  #isHolding = false;

  private constructor(upstream: URL) {
    this.#upstream = upstream;
    this.#server = this.#listener();
  }

  static async start(upstream: string): Promise<Relay> {
    const relay = new Relay(new URL(upstream));
    relay.#port = await freePort();
    await relay.comeBack();
    return relay;
  }

  get endpoint(): string {
    return `http://127.0.0.1:${this.#port}`;
  }

  /** Holds replies back. */
  hold(): void {
    this.#isHolding = true;
  }

  /** Forwards the held replies and shuts down. */
  goAway(): void {
    this.#isHolding = false;
    this.#server.close();
    for (const [client, held] of this.#clients) {
      client.write(Buffer.concat([GO_AWAY, ...held.splice(0)]));
    }
  }

  async comeBack(): Promise<void> {
    this.#server = this.#listener();
    await new Promise<void>((resolve) => this.#server.listen(this.#port, "127.0.0.1", resolve));
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#server.close();
    for (const client of this.#clients.keys()) {
      client.destroy();
    }
  }

  #listener(): Server {
    return createServer((client) => {
      const held: Buffer[] = [];
      const service = connect(Number(this.#upstream.port), this.#upstream.hostname);
      this.#clients.set(client, held);
      client
        .on("error", () => {})
        .on("close", () => {
          this.#clients.delete(client);
          service.destroy();
        });
      service.on("error", () => client.destroy()).on("close", () => client.destroy());
      client.pipe(service);
      service.on("data", (reply: Buffer) => (this.#isHolding ? held.push(reply) : client.write(reply)));
    });
  }
}
