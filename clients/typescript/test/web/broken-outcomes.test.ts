import assert from "node:assert/strict";
import { once } from "node:events";
import http2 from "node:http2";
import type { AddressInfo } from "node:net";
import { type TestContext, test } from "node:test";
import type { Request, RequestHandler } from "express";
import type { IdempotencyEvent } from "../../src/express.js";
import { completeLater } from "../../src/idempotency/completion-retry.js";
import { type Claim, Claimlock, ClaimlockError, LeaseLost, StoredResponse } from "../../src/index.js";
import { expressIn, kindOf, type Overrides, retryUntil, type Sender, world } from "./support.js";

const here = world();
const { serveRoute } = expressIn(here);

/** Serves a handler that counts its runs. */
async function counting(t: TestContext, options: Overrides): Promise<{ post: Sender; runs: () => number }> {
  let runs = 0;
  const handler: RequestHandler = (_req, res) => void res.json({ runs: ++runs });
  return { post: await serveRoute(t, options, handler), runs: () => runs };
}

test("a storedStatuses error settles the key", async (t) => {
  const told: IdempotencyEvent<Request>[] = [];
  const storedStatuses = () => {
    throw new Error("no status");
  };
  const { post } = await counting(t, { storedStatuses, onStoreError: (event) => told.push(event) });
  const first = await post();
  assert.equal(first.status, 200);
  const second = await post();
  assert.ok(second.isReplay);
  assert.deepEqual(second.bytes, first.bytes);
  assert.deepEqual(
    told.map(({ outcome, error }) => [outcome, (error as Error).message]),
    [["misconfigured", "no status"]],
  );
});

test("a failed restore never fails open", async (t) => {
  const options: Overrides = {
    failOpen: true,
    storeAs: () => ({ order: 1 }),
    restore: () => {
      throw new ClaimlockError("UNAVAILABLE", "another service of this kind is away");
    },
  };
  const { post, runs } = await counting(t, options);
  assert.equal((await post()).status, 200);
  assert.equal((await post()).status, 500);
  assert.equal(runs(), 1);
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
  t.after(() => void service.close());
  await using client = new Claimlock({ endpoint, callTimeout: 2_000 });
  const { post, runs } = await counting(t, { client, failOpen: true });
  assert.equal(kindOf(await post()), "unavailable");
  assert.equal(runs(), 0);
});

for (const [error, status, kind, retryAfter] of [
  [new ClaimlockError("SEALING_KEY_GONE", "a missing encryption key"), 500, "misconfigured", undefined],
  [new ClaimlockError("UNAVAILABLE", "overload", { reason: "OVERLOADED" }), 503, "unavailable", "1"],
] as const) {
  test(`${error.message} does not fail open`, async (t) => {
    const client = { begin: () => Promise.reject(error) } as unknown as Claimlock;
    const { post, runs } = await counting(t, { client, failOpen: true });
    const reply = await post();
    assert.deepEqual(
      [reply.status, kindOf(reply), reply.headers["retry-after"], runs()],
      [status, kind, retryAfter, 0],
    );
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
  const { post } = await counting(t, { client: { begin } as unknown as Claimlock });
  assert.equal(kindOf(await post()), "unavailable");
  assert.equal(kindOf(await post()), "unavailable");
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
  const { post, runs } = await counting(t, { client, lease: 60_000 });
  assert.equal(kindOf(await post()), "not-stored");
  const replay = await retryUntil(post, 200);
  assert.ok(replay.isReplay);
  assert.equal(runs(), 1);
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
