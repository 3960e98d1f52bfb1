import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import type http from "node:http";
import http2 from "node:http2";
import type { AddressInfo } from "node:net";
import { type TestContext, test } from "node:test";
import express, { type Request, type RequestHandler } from "express";
import { type IdempotencyEvent, type IdempotencyOptions, idempotency } from "../../src/express.js";
import { completeLater } from "../../src/idempotency/completion-retry.js";
import { type Claim, Claimlock, ClaimlockError, LeaseLost, StoredResponse } from "../../src/index.js";
import { eventually, kindOf, send, serve, world } from "./support.js";

const here = world();

/** An application with one handler under the middleware. */
function app(options: Partial<IdempotencyOptions<Request>>, handler: RequestHandler) {
  const whole = { client: here.client, onLeaseOver: "takeOver", shared: true, ...options };
  return express()
    .set("env", "test")
    .post("/", idempotency(whole as IdempotencyOptions<Request>), handler);
}

/** Serves an application until the test ends. */
async function served(t: TestContext, handler: http.RequestListener): Promise<{ readonly port: number }> {
  const server = await serve(handler);
  t.after(server.close);
  return server;
}

test("a storedStatuses error settles the key", async (t) => {
  const told: IdempotencyEvent<Request>[] = [];
  const storedStatuses = () => {
    throw new Error("no status");
  };
  let runs = 0;
  const server = await served(
    t,
    app({ storedStatuses, onStoreError: (event) => told.push(event) }, (_req, res) => void res.json({ runs: ++runs })),
  );
  const key = randomUUID();
  const first = await send(server.port, { key });
  assert.equal(first.status, 200);
  const second = await send(server.port, { key });
  assert.ok(second.isReplay);
  assert.deepEqual(second.bytes, first.bytes);
  assert.deepEqual(
    told.map(({ outcome, error }) => [outcome, (error as Error).message]),
    [["misconfigured", "no status"]],
  );
});

test("a failed restore never fails open", async (t) => {
  let runs = 0;
  const options: Partial<IdempotencyOptions<Request>> = {
    failOpen: true,
    storeAs: () => ({ order: 1 }),
    restore: () => {
      throw new ClaimlockError("UNAVAILABLE", "another service of this kind is away");
    },
  };
  const server = await served(
    t,
    app(options, (_req, res) => void res.json({ runs: ++runs })),
  );
  const key = randomUUID();
  assert.equal((await send(server.port, { key })).status, 200);
  assert.equal((await send(server.port, { key })).status, 500);
  assert.equal(runs, 1);
});

test("an unknown outcome never fails open", async (t) => {
  const service = http2.createServer();
  service.on("stream", (stream: http2.ServerHttp2Stream) => {
    stream.on("error", () => {});
    stream.resume();
    stream.on("end", () => {
      stream.respond({ ":status": 200, "content-type": "application/grpc+proto" }, { waitForTrailers: true });
      stream.on("wantTrailers", () => stream.sendTrailers({ "grpc-status": "0" }));
      // A newer server's unknown outcome looks like an empty response to this client.
      stream.end(Buffer.alloc(5));
    });
  });
  service.listen(0, "127.0.0.1");
  await once(service, "listening");
  const endpoint = `http://127.0.0.1:${(service.address() as AddressInfo).port}`;
  const client = new Claimlock({ endpoint, callTimeout: 2_000 });
  try {
    let runs = 0;
    const server = await served(
      t,
      app({ client, failOpen: true }, (_req, res) => void res.json({ runs: ++runs })),
    );
    const answer = await send(server.port);
    assert.equal(kindOf(answer), "unavailable");
    assert.equal(runs, 0);
  } finally {
    await client.close();
    service.close();
  }
});

for (const [error, status, kind, retryAfter] of [
  [new ClaimlockError("SEALING_KEY_GONE", "a missing encryption key"), 500, "misconfigured", undefined],
  [new ClaimlockError("UNAVAILABLE", "overload", { reason: "OVERLOADED" }), 503, "unavailable", "1"],
] as const) {
  test(`${error.message} does not fail open`, async (t) => {
    const client = { begin: () => Promise.reject(error) } as unknown as Claimlock;
    let runs = 0;
    const route = app({ client, failOpen: true }, (_req, res) => void res.json({ runs: ++runs }));
    const reply = await send((await served(t, route)).port);
    assert.deepEqual([reply.status, kindOf(reply), reply.headers["retry-after"], runs], [status, kind, retryAfter, 0]);
  });
}

test("an outage warns once without a hook", async (t) => {
  const begin = async () => {
    throw new ClaimlockError("UNAVAILABLE", "nobody is there");
  };
  const warnings: string[] = [];
  const hear = ({ name, message }: Error) => name === "ClaimlockWarning" && warnings.push(message);
  process.on("warning", hear);
  t.after(() => process.off("warning", hear));
  const server = await served(
    t,
    app({ client: { begin } as unknown as Claimlock }, (_req, res) => void res.json({})),
  );
  assert.equal(kindOf(await send(server.port)), "unavailable");
  assert.equal(kindOf(await send(server.port)), "unavailable");
  assert.equal(warnings.length, 1);
  assert.match(String(warnings[0]), /unavailable.*nobody is there/);
});

/** A claim some of whose calls fail. */
function failing(claim: Claim, complete: (response?: StoredResponse) => Promise<void>): Claim {
  return new Proxy(claim, {
    get: (target, name) => {
      const value = name === "complete" ? complete : Reflect.get(target, name, target);
      return typeof value === "function" ? value.bind(target) : value;
    },
  });
}

test("Complete is retried after a reclaim", async (t) => {
  let begun = 0;
  let refusals = 2;
  const begin: Claimlock["begin"] = async (request) => {
    begun += 1;
    const attempt = await here.client.begin(request);
    if (attempt.outcome !== "claimed") {
      return attempt;
    }
    const { claim } = attempt;
    if (begun === 1) {
      const lose = async () => {
        // The key's record is gone, as after data loss in the store.
        await claim.abandon("none");
        throw new LeaseLost("NOT_FOUND", "nothing is known of it");
      };
      return { outcome: "claimed", claim: failing(claim, lose) };
    }
    const refuse = async (response?: StoredResponse) => {
      refusals -= 1;
      if (refusals >= 0) {
        throw new ClaimlockError("UNAVAILABLE", "away");
      }
      await claim.complete(response);
    };
    return { outcome: "claimed", claim: failing(claim, refuse) };
  };
  // The abandoned token is spent, so the second claim uses a new one.
  const client = { begin: (request) => begin({ ...request, token: undefined }) } as Claimlock;
  let runs = 0;
  const server = await served(
    t,
    app({ client, lease: 60_000 }, (_req, res) => void res.json({ runs: ++runs })),
  );
  const key = randomUUID();
  assert.equal(kindOf(await send(server.port, { key })), "not-stored");
  const replay = await eventually("it is stored", async () => {
    const answer = await send(server.port, { key });
    return answer.status === 200 && answer;
  });
  assert.ok(replay.isReplay);
  assert.equal(runs, 1);
});

test("rejected responses free retry capacity", async () => {
  const large = new StoredResponse(200, new Uint8Array(1024 * 1024));
  const refusing = {
    complete: async (response) => {
      if (response !== undefined) {
        throw new ClaimlockError("INVALID", "too large");
      }
    },
    leave: () => {},
  } as Claim;
  await Promise.all(Array.from({ length: 64 }, () => completeLater(refusing, large, {})));
  const stored: unknown[] = [];
  const taking = { complete: async (response) => void stored.push(response), leave: () => {} } as Claim;
  await completeLater(taking, large, {});
  assert.deepEqual(stored, [large]);
});
