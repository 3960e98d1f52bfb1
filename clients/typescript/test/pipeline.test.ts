import assert from "node:assert/strict";
import { once } from "node:events";
import * as http2 from "node:http2";
import type { AddressInfo } from "node:net";
import { after, afterEach, before, describe, it } from "node:test";
import { create, type MessageInitShape, toBinary } from "@bufbuild/protobuf";
import { Code, ConnectError, type ConnectRouter } from "@connectrpc/connect";
import { connectNodeAdapter } from "@connectrpc/connect-node";
import { ErrorInfoSchema } from "../src/gen/google/rpc/error_details_pb.js";
import { Claimlock, ClaimlockError, proto, StoredResponse } from "../src/index.js";
import { TestProxy, type TestServer } from "../src/testing.js";
import { encode } from "../src/transport/encode.js";
import { errorOf, freePort, service, unique, until } from "./support.js";

type PipelineAnswer = MessageInitShape<typeof proto.PipelineResponseSchema>;

it("encodes requests as toBinary does", () => {
  const schema = proto.PipelineRequestSchema;
  // Lengths around each varint size, the small-message limit and the end of the shared buffer.
  const lengths = [0, 1, 63, 64, 127, 128, 4000, 5450, 8180, 16_383, 16_384, 70_000];
  const numbers = [0, 127, 128, 2 ** 31 - 1, -1];
  const messages = lengths.flatMap((length) =>
    numbers.flatMap((status) => {
      const [key, body] = [`${"é".repeat(length)}\ud800`.slice(0, length * 2), Buffer.alloc(length, status)];
      const calls: MessageInitShape<typeof schema>["call"][] = [
        { case: "claim", value: { key, request: { case: "body", value: body }, lease: {}, onLeaseOver: status } },
        { case: "complete", value: { response: { status, headers: [{}, { name: key }], body } } },
        { case: "abandon", value: { reason: key, keepCheckpoint: status > 0 } },
      ];
      return calls.map((call) =>
        create(schema, { requestId: (BigInt(status) * BigInt(length) ** 2n) / 2n, call, tracestate: "" }),
      );
    }),
  );
  for (const [index, bytes] of messages.map((message) => encode(schema, message)).entries()) {
    assert.equal(Buffer.compare(bytes, toBinary(schema, messages[index] ?? assert.fail())), 0, `message ${index}`);
  }
});

describe("pipelined calls", () => {
  let running: TestServer;
  let proxy: TestProxy;
  /** A unary client that bypasses the proxy. */
  let direct: Claimlock;
  const clients: Claimlock[] = [];

  before(async () => {
    running = await service();
    proxy = await TestProxy.start(running.endpoint);
    direct = new Claimlock({ endpoint: running.endpoint });
  });

  afterEach(async () => {
    proxy.pass();
    await Promise.all(clients.splice(0).map((client) => client.close({ timeout: 1000 })));
  });

  after(async () => {
    await direct.close();
    await proxy.close();
    await running.stop();
  });

  const piped = (endpoint = running.endpoint) => {
    const client = new Claimlock({ endpoint, pipeline: true, callTimeout: 60_000 });
    clients.push(client);
    return client;
  };

  /** How many unary calls of a method the server has received. */
  const handled = async (method: string) => {
    const metrics = await (await fetch(`${running.httpEndpoint}/metrics`)).text();
    const lines = metrics.split("\n").filter((line) => line.startsWith("grpc_server_handled_total{"));
    assert(lines.length > 0, metrics);
    const ofIt = lines.filter((line) => line.includes(`grpc_method="${method}"`));
    return ofIt.reduce((sum, line) => sum + Number(line.split(" ").at(-1)), 0);
  };

  it("get their own responses", async () => {
    await direct.renewLock({ resource: unique("resource"), lockToken: unique("token") });
    const before = await handled("Claim");
    const client = piped();
    const run = unique("many");
    const claims = Array.from({ length: 200 }, (_, at) => ({ key: `${run}-${at}`, claimToken: `${run}-token-${at}` }));
    const answers = await Promise.all(claims.map((claim) => client.claim(claim)));
    for (const [at, { outcome }] of answers.entries()) {
      assert(outcome.case === "claimed", outcome.case);
      assert.deepEqual([outcome.value.claimToken, outcome.value.alreadyHeld], [claims[at]?.claimToken, false]);
    }
    assert.equal((await handled("Claim")) - before, 0);
  });

  it("fail like unary calls", async (t) => {
    await using limited = await service({ args: ["--calls-per-second", "1", "--calls-burst", "1"] });
    const stub = async (respond: (stream: http2.ServerHttp2Stream) => void) => {
      const server = http2.createServer().listen(0, "127.0.0.1");
      server.on("stream", (stream) => respond(stream.on("error", () => {}) as http2.ServerHttp2Stream));
      t.after(() => void server.close());
      await once(server, "listening");
      return `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
    };
    const status = (code: number) => ({ ":status": 200, "content-type": "application/grpc", "grpc-status": code });
    const responds = (headers: http2.OutgoingHttpHeaders) => () => stub((stream) => stream.respond(headers));
    proxy.blackHole();
    const failures: [expected: string, endpoint: () => string | Promise<string>, change?: object][] = [
      ["INVALID INVALID_FIELD", () => running.endpoint, { key: "", claimToken: "short" }],
      ["INVALID TOO_LARGE", () => running.endpoint, { request: { case: "body", value: new Uint8Array(40 << 20) } }],
      ["QUOTA QUOTA_EXCEEDED", () => limited.endpoint],
      ["UNAVAILABLE DEADLINE_EXCEEDED", () => proxy.endpoint.replace("http", "https")],
      ["DEADLINE_EXCEEDED DEADLINE_EXCEEDED", () => proxy.endpoint],
      ["UNAVAILABLE ", async () => `http://127.0.0.1:${await freePort()}`],
      ["UNAVAILABLE ", () => stub((stream) => stream.close(http2.constants.NGHTTP2_INTERNAL_ERROR))],
      ["UNAVAILABLE ", responds({ ":status": 503 })],
      ["UNIMPLEMENTED ", responds({ ":status": 404 })],
      ["UNAUTHENTICATED ", responds(status(Code.Unauthenticated))],
      ["FORBIDDEN ", responds(status(Code.PermissionDenied))],
      ["DEFECT ", responds(status(Code.Internal))],
    ];
    for (const [expected, endpoint, change] of failures) {
      const callTimeout = /^(UNAVAILABLE|DEADLINE|QUOTA)/.test(expected) ? 500 : 60_000;
      const fail = async (pipeline: boolean) => {
        await using client = new Claimlock({ endpoint: await endpoint(), pipeline, callTimeout });
        const claim = () => client.claim({ key: "key", claimToken: unique("token"), ...change });
        const error = (await errorOf(claim().then(claim).then(claim))) as ClaimlockError;
        const { kind, reason, fields, retryAfter, nothingHappened } = error;
        return { name: `${kind} ${reason}`, fields, hasDelay: retryAfter !== undefined, nothingHappened };
      };
      const [unary, pipelined] = [await fail(false), await fail(true)];
      assert.deepEqual([unary.name, pipelined], [expected, unary]);
    }
  });

  it("support large messages", async () => {
    const client = piped();
    const bodies = [700_000, 0, 16_384 - 5, 300_000].map((length, at) => Buffer.alloc(length, `body ${at}`));
    const once = (body: Buffer, at: number, run: string) =>
      client.idempotent({ key: `${run}-${at}`, onLeaseOver: "takeOver" }, () => new StoredResponse(200, body));
    const run = unique("large");
    await Promise.all(bodies.map((body, at) => once(body, at, run)));
    const replayed = await Promise.all(bodies.map((_, at) => once(Buffer.of(), at, run)));
    for (const [at, { value, replayed: isReplay }] of replayed.entries()) {
      assert(isReplay);
      assert.equal(bodies[at]?.compare(value.body), 0);
    }
  });

  it("go unary after a rejected message", async () => {
    const client = piped();
    const resource = unique("resource");
    const held = await direct.lock(resource);
    const waiting = client.lock(resource, { wait: 60_000 });
    const tooLarge = await errorOf(
      client.claim({ key: unique("key"), request: { case: "body", value: new Uint8Array(40 << 20) } }),
    );
    assert(tooLarge instanceof ClaimlockError);
    assert.equal(tooLarge.kind, "INVALID", tooLarge.message);
    await held.release();
    assert.equal((await waiting).signal.aborted, false);
  });

  it("leave the lock queue on abort", async () => {
    const client = piped();
    const resource = unique("resource");
    const lockToken = unique("held-by-the-first");
    await client.acquireLock({ resource, lockToken });
    const giveUp = new AbortController();
    const waiting = client.acquireLock(
      { resource, lockToken: unique("gives-up"), wait: { seconds: 60n }, lease: { seconds: 600n } },
      { signal: giveUp.signal },
    );
    const error = errorOf(waiting);
    await until("it waits", async () => {
      const { outcome } = await direct.acquireLock({ resource, lockToken: unique("looks") });
      return outcome.case === "held";
    });
    giveUp.abort("enough");
    assert.deepEqual([(await error).name, (await error).cause], ["AbortError", "enough"]);
    await client.releaseLock({ resource, lockToken });
    assert(await client.lock(resource, { wait: 10_000 }));
  });

  it("reuse their token after a crash", async () => {
    const own = await service();
    const way = await TestProxy.start(own.endpoint);
    try {
      const client = piped(way.endpoint);
      await client.tryLock(unique("resource"));
      way.swallowReplies();
      const run = unique("killed");
      const claims = Array.from({ length: 200 }, (_, at) => ({
        key: `${run}-${at}`,
        claimToken: `${run}-token-${at}`,
      }));
      const asked = claims.map((claim) => client.claim(claim));
      await using look = new Claimlock({ endpoint: own.endpoint });
      await until("the server grants the last claim", async () => {
        const { outcome } = await look.renewClaim(claims.at(-1) ?? {});
        return outcome.case === "renewed";
      });
      await own.kill();
      way.pass();
      await own.startAgain();
      for (const { outcome } of await Promise.all(asked)) {
        assert(outcome.case === "claimed", outcome.case);
        assert.deepEqual([outcome.value.attempt, outcome.value.takenOver], [1n, false]);
      }
    } finally {
      await way.close();
      await own.stop();
    }
  });

  it("time out independently", async () => {
    const client = piped(proxy.endpoint);
    await client.tryLock(unique("resource"));
    proxy.hold();
    const giveUp = new AbortController();
    let isOver = false;
    const patient = errorOf(
      client.acquireLock({ resource: "r", lockToken: unique("patient") }, { timeout: 60_000, signal: giveUp.signal }),
    ).finally(() => {
      isOver = true;
    });
    const since = performance.now();
    const late = [2000, 300].map(async (timeout) => {
      const error = await errorOf(client.acquireLock({ resource: "r", lockToken: unique("late") }, { timeout }));
      assert(error instanceof ClaimlockError);
      assert.deepEqual([error.kind, error.nothingHappened], ["DEADLINE_EXCEEDED", false]);
      const elapsed = performance.now() - since;
      assert(elapsed >= timeout && elapsed < timeout + 1500, `${elapsed} ms`);
    });
    await Promise.all(late);
    assert.equal(isOver, false);
    giveUp.abort();
    assert.equal((await patient).name, "AbortError");
  });

  it("fail at once on close", async () => {
    const client = piped();
    const resource = unique("resource");
    await using _held = await direct.lock(resource);
    const waiting = errorOf(client.acquireLock({ resource, lockToken: unique("waits"), wait: { seconds: 600n } }));
    await client.renewLock({ resource, lockToken: unique("after-it") });
    const since = performance.now();
    await client.close();
    const error = await waiting;
    assert(error instanceof ClaimlockError);
    assert.equal(error.kind, "UNAVAILABLE");
    // It would otherwise be retried for a minute.
    assert(performance.now() - since < 2000);
  });

  it("report a rejection after headers", async () => {
    const server = http2.createServer();
    server.on("stream", (stream: http2.ServerHttp2Stream) => {
      stream.respond({ ":status": 200, "content-type": "application/grpc" }, { waitForTrailers: true });
      stream.on("wantTrailers", () => stream.sendTrailers({ "grpc-status": "16", "grpc-message": "who are you" }));
      stream.once("data", () => stream.end());
    });
    server.listen(0, "127.0.0.1");
    await once(server, "listening");
    try {
      const client = piped(`http://127.0.0.1:${(server.address() as AddressInfo).port}`);
      const error = await errorOf(client.claim({ key: "key", claimToken: "token" }, { timeout: 5_000 }));
      assert(error instanceof ClaimlockError);
      assert.deepEqual([error.kind, error.nothingHappened], ["UNAUTHENTICATED", true], error.message);
      await client.close();
    } finally {
      server.close();
    }
  });

  it("go unary if the stream is rejected", async () => {
    const refusals = [
      async function* (requests: AsyncIterable<proto.PipelineRequest>) {
        for await (const { requestId } of requests) {
          const value = { code: Code.Unauthenticated, reason: "CREDENTIAL_INVALID" };
          yield { requestId, result: { case: "error" as const, value } };
        }
      },
      // biome-ignore lint/correctness/useYield: the stream fails before its first message
      async function* () {
        const value = { reason: "QUOTA_EXCEEDED", domain: "claimlock" };
        throw new ConnectError("too many streams", Code.ResourceExhausted, undefined, [
          { desc: ErrorInfoSchema, value },
        ]);
      },
    ];
    for (const pipeline of refusals) {
      const routes = (router: ConnectRouter) =>
        router.service(proto.CoordinationService, {
          pipeline,
          claim: ({ claimToken }) => ({ outcome: { case: "claimed", value: { claimToken } } }),
        });
      const server = http2.createServer(connectNodeAdapter({ routes }));
      server.listen(0, "127.0.0.1");
      await once(server, "listening");
      try {
        const client = piped(`http://127.0.0.1:${(server.address() as AddressInfo).port}`);
        const { outcome } = await client.claim({ claimToken: "token" });
        assert.equal(outcome.case, "claimed");
        await client.close();
      } finally {
        server.close();
      }
    }
  });

  /** Runs a server with a stub Pipeline stream while it is in use. */
  const withService = async (
    pipeline: (requests: AsyncIterable<proto.PipelineRequest>) => AsyncIterable<PipelineAnswer>,
    use: (client: Claimlock) => Promise<void>,
  ) => {
    const routes = (router: ConnectRouter) => router.service(proto.CoordinationService, { pipeline });
    const server = http2.createServer(connectNodeAdapter({ routes }));
    server.listen(0, "127.0.0.1");
    await once(server, "listening");
    try {
      const client = piped(`http://127.0.0.1:${(server.address() as AddressInfo).port}`);
      await use(client);
      await client.close();
    } finally {
      server.close();
    }
  };

  it("treat a clean end of the stream as a drain", async () => {
    await withService(
      async function* () {},
      (client) => assert.rejects(client.claim({}, { timeout: 500 }), { reason: "DRAINING", nothingHappened: false }),
    );
  });

  it("bypass a full waiter stream", async () => {
    const pipeline = async function* (requests: AsyncIterable<proto.PipelineRequest>) {
      for await (const { requestId, call } of requests) {
        if (call.case === "acquireLock") {
          await new Promise(() => {});
        }
        yield { requestId, result: { case: "releaseLock" as const, value: {} } };
      }
    };
    await withService(pipeline, async (client) => {
      const names = { resource: "r", lockToken: "token" };
      const waiting = errorOf(client.acquireLock({ ...names, wait: { seconds: 600n } }));
      await client.releaseLock(names);
      await client.close();
      assert.equal((await waiting).name, "ClaimlockError");
    });
  });

  it("are not sent once cancelled", async () => {
    const CALLS = 300;
    const taken: string[] = [];
    let goOn = () => {};
    const goesOn = new Promise<void>((resolve) => {
      goOn = resolve;
    });
    const pipeline = async function* (requests: AsyncIterable<proto.PipelineRequest>) {
      await goesOn;
      for await (const { requestId, call } of requests) {
        taken.push(call.case ?? "");
        if (call.case === "releaseLock") {
          yield { requestId, result: { case: call.case, value: {} } };
        }
      }
    };
    await withService(pipeline, async (client) => {
      const giveUp = new AbortController();
      const value = new Uint8Array(100_000);
      const claims = Array.from({ length: CALLS }, (_, at) =>
        errorOf(client.claim({ key: `k${at}`, request: { case: "body", value } }, { signal: giveUp.signal })),
      );
      // Let Node.js fill its write buffer.
      await new Promise((resolve) => setImmediate(resolve));
      giveUp.abort();
      await Promise.all(claims);
      goOn();
      await client.releaseLock({ resource: "r", lockToken: "token" });
    });
    const claims = taken.filter((call) => call === "claim").length;
    assert(claims < CALLS / 2, `${claims}`);
    assert.equal(taken.filter((call) => call === "cancel").length, claims);
  });

  it("go unary if the stream is unimplemented", async () => {
    const paths: (string | undefined)[] = [];
    const older = connectNodeAdapter({
      routes: (router) =>
        router.service(proto.CoordinationService, {
          claim: ({ claimToken }) => ({ outcome: { case: "claimed", value: { claimToken } } }),
        }),
    });
    const server = http2.createServer((request, response) => {
      paths.push(request.url.split("/").at(-1));
      older(request, response);
    });
    server.listen(0, "127.0.0.1");
    await once(server, "listening");
    try {
      const client = piped(`http://127.0.0.1:${(server.address() as AddressInfo).port}`);
      for (const claimToken of ["one", "two"]) {
        const { outcome } = await client.claim({ claimToken });
        assert(outcome.case === "claimed");
        assert.equal(outcome.value.claimToken, claimToken);
      }
      assert.deepEqual(paths, ["Pipeline", "Claim", "Claim"]);
      await client.close();
    } finally {
      server.close();
    }
  });
});
