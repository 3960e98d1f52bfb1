import assert from "node:assert/strict";
import { once } from "node:events";
import http2 from "node:http2";
import { syncBuiltinESMExports } from "node:module";
import net, { type AddressInfo, createServer } from "node:net";
import { after, afterEach, before, describe, it } from "node:test";
import { Claimlock, ClaimlockError, StoredResponse } from "../src/index.js";
import { resolveSettings } from "../src/settings.js";
import { TestProxy, type TestServer } from "../src/testing.js";
import { Connection } from "../src/transport/connection.js";
import { errorOf, freePort, pause, service, unique } from "./support.js";

describe("network failures", () => {
  let running: TestServer;
  let proxy: TestProxy;
  const clients: Claimlock[] = [];

  before(async () => {
    running = await service();
    proxy = await TestProxy.start(running.endpoint);
  });

  afterEach(async () => {
    proxy.pass();
    await Promise.all(clients.splice(0).map((client) => client.close({ timeout: 1000 })));
  });

  after(async () => {
    await proxy.close();
    await running.stop();
  });

  const through = (settings: { callTimeout?: number } = {}) => {
    const client = new Claimlock({ endpoint: proxy.endpoint, ...settings });
    clients.push(client);
    return client;
  };

  it("ENHANCE_YOUR_CALM is UNAVAILABLE", async (t) => {
    const stub = http2.createServer().on("stream", (stream) => {
      stream.on("error", () => {}).close(http2.constants.NGHTTP2_ENHANCE_YOUR_CALM);
    });
    await once(stub.listen(0, "127.0.0.1"), "listening");
    t.after(() => void stub.close());
    await using client = new Claimlock({ endpoint: `http://127.0.0.1:${(stub.address() as AddressInfo).port}` });
    const error = await errorOf(client.renewLock({ resource: "r", lockToken: unique("token") }, { timeout: 2000 }));
    assert(error instanceof ClaimlockError);
    assert.deepEqual([error.kind, error.nothingHappened], ["UNAVAILABLE", false]);
  });

  it("retries a dropped connection", async () => {
    const client = through({ callTimeout: 30_000 });
    for (let at = 0; at < 5; at += 1) {
      const locking = client.withLock(unique("resource"), {}, async (lock) => {
        proxy.cutOnce();
        return lock.fencingToken;
      });
      assert.equal(typeof (await locking), "bigint");
    }
    proxy.cut();
    const locking = client.tryLock(unique("resource"));
    await pause(500);
    proxy.pass();
    assert(await locking);
  });

  it("keeps retrying the completion of a disposed claim", async () => {
    const key = unique("key");
    const attempt = await through({ callTimeout: 700 }).begin({ key, onLeaseOver: "takeOver", timeout: 30_000 });
    assert(attempt.outcome === "claimed");
    proxy.cut();
    await errorOf(attempt.claim.complete(new StoredResponse(201)));
    await attempt.claim[Symbol.asyncDispose]();
    // Outlasts the first retry.
    await pause(1500);
    proxy.pass();
    const retry = await through().begin({ key, onLeaseOver: "takeOver", wait: 20_000 });
    assert.equal(retry.outcome === "replay" && retry.response?.status, 201);
  });

  it("reports an unreachable server", async () => {
    const client = through({ callTimeout: 700 });
    proxy.cut();
    const since = performance.now();
    const error = await errorOf(client.tryLock(unique("resource")));
    assert(error instanceof ClaimlockError);
    assert.equal(error.kind, "UNAVAILABLE");
    assert(error.message.startsWith(`${proxy.endpoint}: `), error.message);
    assert.match(error.message, /CLAIMLOCK_ENDPOINT/);
    assert(performance.now() - since >= 600);

    const endpoint = `http://127.0.0.1:${await freePort()}`;
    const nowhere = new Claimlock({ endpoint, callTimeout: 1000 });
    const refused = await errorOf(nowhere.tryLock("resource"));
    assert(refused instanceof ClaimlockError);
    assert.deepEqual([refused.kind, refused.nothingHappened], ["UNAVAILABLE", true]);
    assert.match(refused.message, /ECONNREFUSED/);
    await nowhere.close();
  });

  it("a connect timeout has no effect", async () => {
    // Accepts connections, but never completes the handshake.
    const silent = createServer();
    const port = await new Promise<number>((resolve) => {
      silent.listen(0, "127.0.0.1", () => resolve((silent.address() as AddressInfo).port));
    });
    const client = new Claimlock({ endpoint: `https://127.0.0.1:${port}`, callTimeout: 300 });
    const error = await errorOf(client.tryLock("resource"));
    assert(error instanceof ClaimlockError);
    assert.deepEqual([error.kind, error.nothingHappened], ["UNAVAILABLE", true]);
    await client.close();
    silent.close();
  });

  it("detects a dead connection", async () => {
    const client = through({ callTimeout: 60_000 });
    await (await client.tryLock(unique("resource")))?.release();
    proxy.blackHole();
    const since = performance.now();
    const locking = client.tryLock(unique("resource"));
    // An undetected dead connection would block until the call's deadline.
    await pause(1000);
    proxy.pass();
    assert(await locking);
    assert(performance.now() - since < 7000);

    proxy.blackHole();
    // A waiting call has no per-attempt timeout.
    const unanswered = client.acquireLock({ resource: unique("resource"), wait: { seconds: 1n } }, { timeout: 5500 });
    const error = await errorOf(unanswered);
    assert(error instanceof ClaimlockError);
    // Without dead-connection detection this would be DEADLINE_EXCEEDED.
    assert.equal(error.kind, "UNAVAILABLE");
  });
});

describe("a connection", () => {
  it("can close while connecting", async (context) => {
    const running = await service();
    const connection = new Connection(resolveSettings({ endpoint: running.endpoint }));
    const { connect } = net;
    let isClosed = false;
    const mock = context.mock.method(net, "connect", (...to: Parameters<typeof connect>) => {
      const socket = connect(...to);
      // Runs after Node.js's own listener, and before the session reports that it is connected.
      process.nextTick(() =>
        socket.once("connect", () => {
          connection.close();
          isClosed = true;
        }),
      );
      return socket;
    });
    syncBuiltinESMExports();
    try {
      await errorOf(connection.session());
      assert(isClosed);
    } finally {
      mock.mock.restore();
      syncBuiltinESMExports();
      await running.stop();
    }
  });
});

describe("a quota", () => {
  it("is retried until the deadline", async () => {
    const own = await service({ args: ["--calls-per-second", "20", "--calls-burst", "1"] });
    const patient = new Claimlock({ endpoint: own.endpoint, callTimeout: 60_000 });
    const hurried = new Claimlock({ endpoint: own.endpoint, callTimeout: 1500 });
    try {
      const keys = Array.from({ length: 20 }, () => unique("key"));
      const attempts = await Promise.all(keys.map((key) => patient.begin({ key, onLeaseOver: "takeOver" })));
      assert(attempts.every(({ outcome }) => outcome === "claimed"));
      const metrics = await (await fetch(`${own.httpEndpoint}/metrics`)).text();
      assert.match(metrics, /claimlock_quota_refused_total\{quota="calls-per-second"\} [1-9]/);

      const answers = await Promise.allSettled(
        Array.from({ length: 60 }, () => hurried.begin({ key: unique("key"), onLeaseOver: "takeOver" })),
      );
      const errors = answers.flatMap((answer) =>
        answer.status === "rejected" ? [answer.reason as ClaimlockError] : [],
      );
      const refused = errors.find(({ kind }) => kind === "QUOTA");
      assert.deepEqual([refused?.reason, refused?.nothingHappened], ["QUOTA_EXCEEDED", true]);
    } finally {
      await Promise.all([patient.close(), hurried.close()]);
      await own.stop();
    }
  });
});
