import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http2";
import type { AddressInfo } from "node:net";
import { type TestContext, test } from "node:test";
import { withIdempotency } from "../src/fetch.js";
import { Claimlock, ClaimlockError } from "../src/index.js";
import { Limiter } from "../src/transport/limiter.js";

const overload = new ClaimlockError("UNAVAILABLE", "", { reason: "OVERLOADED" });

// Calls start at 0 ms. Three end `gap` ms apart, and the rest are cancelled.
for (const [name, calls, results, gap, at, limit] of [
  ["halved once, then raised", 100, [overload, overload, {}], 1, 2000, 51],
  ["lifted", 100, [overload, overload, {}], 1, 3100, undefined],
  ["queue in the client", 2000, [{}, {}, {}], 400, 2000, 500],
  ["paused server", 2000, [{}, {}, {}], 600, 2000, undefined],
] as const) {
  test(`limit: ${name}`, () => {
    const limiter = new Limiter();
    for (let i = 0; i < calls; i++) limiter.start(0, true);
    for (let i = 0; i < calls; i++) limiter.finish(Math.min(i + 1, 3) * gap, 0, results[i]);
    for (let i = 0; i < (limit ?? 5000); i++) limiter.start(at, true);
    (limit === undefined ? assert.doesNotThrow : assert.throws)(() => limiter.start(at, true));
    assert.doesNotThrow(() => limiter.start(at, false));
  });
}

test("queued calls start in order", async () => {
  const limiter = new Limiter();
  const later = performance.now() + 60_000;
  for (let i = 0; i < 9; i++) limiter.start(later, true);
  limiter.finish(later, later, overload);
  const started: number[] = [];
  const calls = [0, 1, 2].map((call) => limiter.enqueue(later, undefined).then(() => started.push(call)));
  for (const [at, call] of calls.entries()) {
    limiter.finish(later, later, undefined);
    assert.equal(await call, at + 1);
  }
  assert.deepEqual(started, [0, 1, 2]);
});

test("the queue outlasts an overload", async () => {
  const limiter = new Limiter();
  for (let i = 0; i < 80; i++) limiter.start(0, true);
  for (let i = 0; i < 40; i++) limiter.finish(1, 0, overload);
  const rest = new AbortController();
  const calls = Array.from({ length: 100 }, () => limiter.enqueue(performance.now() + 60_000, rest.signal));
  for (let i = 0; i < 40; i++) limiter.finish(6000, 1, new ClaimlockError("DEADLINE_EXCEEDED", ""));
  assert.doesNotThrow(() => limiter.start(6000, true), "middleware was shed in an outage");
  rest.abort();
  assert.equal((await Promise.allSettled(calls)).filter(({ status }) => status === "fulfilled").length, 20);
});

test("middleware is shed at once", async (t) => {
  t.mock.method(Limiter.prototype, "isActive", () => true);
  t.mock.method(Limiter.prototype, "isFull", () => true);
  const { mock: queued } = t.mock.method(Limiter.prototype, "enqueue", () => assert.fail("queued"));
  await using client = new Claimlock({ endpoint: (await stub(t)).endpoint });
  const route = withIdempotency(() => assert.fail("ran"), { client, shared: true, onLeaseOver: "takeOver" });
  const response = await route(
    new Request("http://localhost/", { method: "POST", headers: { "Idempotency-Key": "k" } }),
  );
  assert.deepEqual([response.status, queued.callCount()], [503, 0]);
});

test("a first burst shares a connection", async (t) => {
  const { endpoint, server } = await stub(t);
  let sessions = 0;
  server.on("session", () => sessions++);
  await using client = new Claimlock({ endpoint, callTimeout: 60_000 });
  // A waiting call has no attempt timeout, which would also open a connection.
  await Promise.allSettled(Array.from({ length: 600 }, () => client.claim({ wait: { seconds: 1n } })));
  assert.equal(sessions, 1);
});

/** A server that rejects every call. */
async function stub(t: TestContext) {
  const server = createServer({ settings: { maxConcurrentStreams: 1000 } }, (req, res) => {
    req.resume().on("end", () => res.writeHead(200, { "content-type": "application/grpc", "grpc-status": "3" }).end());
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => void server.close());
  return { server, endpoint: `http://127.0.0.1:${(server.address() as AddressInfo).port}` };
}
