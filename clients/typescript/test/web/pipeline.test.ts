// The middleware's choice between the Pipeline stream and unary RPCs, observed by an HTTP/2 proxy.
import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import * as http2 from "node:http2";
import type { AddressInfo } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { type TestContext, test } from "node:test";
import { context, propagation, trace } from "@opentelemetry/api";
import { AsyncLocalStorageContextManager } from "@opentelemetry/context-async-hooks";
import { W3CTraceContextPropagator } from "@opentelemetry/core";
import express from "express";
import { idempotency } from "../../src/express.js";
import { Claimlock, type Settings } from "../../src/index.js";
import { unique } from "../support.js";
import { eventually, type Sending, send, serve, world } from "./support.js";

const shared = world();

interface Rpc {
  readonly method: string;
  readonly headers: http2.IncomingHttpHeaders;
  readonly stream: http2.ServerHttp2Stream;
  /** The request bytes so far. */
  received: Buffer;
  dropsResponses: boolean;
}

/** An Express app behind the middleware, whose client reaches the server through a proxy. */
async function setUp(t: TestContext, settings: Settings = {}, streams: "pass" | "buffer" | "reject" = "pass") {
  const rpcs: Rpc[] = [];
  const upstream = http2.connect(shared.service.endpoint);
  const proxy = http2.createServer().on("stream", (stream, headers) => {
    const method = headers[":path"]?.split("/").at(-1) ?? "";
    const rpc: Rpc = { method, headers, stream, received: Buffer.of(), dropsResponses: false };
    rpcs.push(rpc);
    stream.on("error", () => {});
    stream.on("data", (chunk: Buffer) => {
      rpc.received = Buffer.concat([rpc.received, chunk]);
    });
    if (method !== "Pipeline" || streams === "pass") {
      forward(rpc, upstream);
    } else if (streams === "reject") {
      stream.respond({ ":status": 403 }, { endStream: true });
    }
  });
  await once(proxy.listen(0, "127.0.0.1"), "listening");
  const client = new Claimlock({ endpoint: `http://127.0.0.1:${(proxy.address() as AddressInfo).port}`, ...settings });
  let runs = 0;
  const app = express()
    .use((req, _res, next) => context.with(propagation.extract(context.active(), req.headers), next))
    .post(
      "/",
      express.raw({ type: "*/*" }),
      idempotency({ client, shared: true, onLeaseOver: "takeOver" }),
      (_, res) => {
        res.status(201).json({ run: ++runs });
      },
    );
  const { port, close } = await serve(app);
  t.after(async () => {
    await close();
    await client.close();
    upstream.destroy();
    proxy.close();
  });

  /** Sends a request, checks that it ran once, and returns the RPCs that it started. */
  const post = async (sending: Sending = {}) => {
    const [before, run] = [rpcs.length, runs + 1];
    const { status, text } = await send(port, { ...sending, headers: { "Content-Type": "a/b", ...sending.headers } });
    assert.deepEqual([status, text, runs], [201, JSON.stringify({ run }), run]);
    return rpcs.slice(before).map(({ method }) => method);
  };
  const pipelines = () => rpcs.filter(({ method }) => method === "Pipeline");
  /** Returns the stream once requests use it. */
  const warmUp = async () => {
    await eventually("requests use the stream", async () => (await post()).length === 0);
    return pipelines().at(-1) as Rpc;
  };
  return { client, rpcs, post, pipelines, warmUp };
}

function forward(rpc: Rpc, upstream: http2.ClientHttp2Session): void {
  const { stream } = rpc;
  const request = upstream.request(rpc.headers).on("error", () => {});
  let trailers: http2.IncomingHttpHeaders = {};
  stream.pipe(request);
  stream.on("wantTrailers", () => stream.sendTrailers(trailers)).on("close", () => request.close());
  request.on("response", (headers) => stream.closed || stream.respond(headers, { waitForTrailers: true }));
  request.on("data", (chunk) => rpc.dropsResponses || stream.write(chunk));
  request.on("trailers", (received) => {
    trailers = received;
  });
  request.on("end", () => stream.end());
}

function countMessages(frames: Buffer): number {
  return frames.length === 0 ? 0 : 1 + countMessages(frames.subarray(5 + frames.readUInt32BE(1)));
}

const UNARY = ["Claim", "Complete"];

test("a short request costs two messages on the shared stream and no other RPC", async (t) => {
  const { post, warmUp } = await setUp(t);
  const pipeline = await warmUp();
  const before = countMessages(pipeline.received);
  assert.deepEqual(await post(), []);
  assert.equal(countMessages(pipeline.received) - before, 2);
});

test("an explicit pipeline setting applies to every request", async (t) => {
  const off = await setUp(t, { pipeline: false });
  assert.deepEqual([await off.post(), await off.post()], [UNARY, UNARY]);
  const on = await setUp(t, { pipeline: true });
  assert.deepEqual(await on.post({ body: Buffer.alloc(100_000) }), ["Pipeline"]);
});

test("the application's own calls stay unary", async (t) => {
  const { client, rpcs, warmUp } = await setUp(t);
  await warmUp();
  rpcs.length = 0;
  await client.idempotent({ key: unique("key") }, () => 1);
  assert.deepEqual(
    rpcs.map(({ method }) => method),
    UNARY,
  );
});

for (const streams of ["buffer", "reject"] as const) {
  test(`a proxy set to ${streams} streams sees one, without any call on it`, async (t) => {
    const { post, pipelines } = await setUp(t, {}, streams);
    await post();
    await post();
    assert.deepEqual(await post(), UNARY);
    assert.deepEqual(
      pipelines().map(({ received }) => received.length),
      [0],
    );
  });
}

test("a request whose stream stops responding runs once, and later requests are unary", async (t) => {
  const { post, warmUp } = await setUp(t);
  (await warmUp()).dropsResponses = true;
  assert.deepEqual([await post(), await post()], [UNARY, UNARY]);
});

test("a request whose stream is reset runs once, and later requests are unary", async (t) => {
  const { post, warmUp } = await setUp(t);
  const pipeline = await warmUp();
  pipeline.dropsResponses = true;
  pipeline.stream.once("data", () => pipeline.stream.close(http2.constants.NGHTTP2_INTERNAL_ERROR));
  assert.deepEqual([await post(), await post()], [UNARY, UNARY]);
});

test("a stream is closed before it reaches nginx's default limit", async (t) => {
  const { post, pipelines, warmUp } = await setUp(t);
  const first = await warmUp();
  for (let sent = 0; sent < 20; sent += 1) {
    assert(!(await post({ body: Buffer.alloc(60_000) })).includes("Claim"));
  }
  assert(pipelines().every(({ received }) => received.length < 1024 * 1024));
  await eventually("the first stream is closed", () => first.stream.closed);
});

test("a large request stays off the stream", async (t) => {
  const { post, warmUp } = await setUp(t);
  await warmUp();
  assert.deepEqual(await post({ body: Buffer.alloc(100_000) }), ["Claim"]);
});

test("a traced request keeps its trace context", async (t) => {
  const { rpcs, post, warmUp } = await setUp(t);
  await warmUp();
  context.setGlobalContextManager(new AsyncLocalStorageContextManager().enable());
  propagation.setGlobalPropagator(new W3CTraceContextPropagator());
  t.after(() => [propagation, context, trace].map((api) => api.disable()));
  const traceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
  assert.deepEqual(await post({ headers: { traceparent } }), UNARY);
  assert(rpcs.slice(-2).every(({ headers }) => headers.traceparent === traceparent));
  assert.deepEqual(await post(), []);
});

test("a rotated credential replaces the stream", async (t) => {
  const directory = mkdtempSync(join(tmpdir(), "claimlock-"));
  t.after(() => rmSync(directory, { recursive: true }));
  const credentialFile = join(directory, "credential");
  writeFileSync(credentialFile, "old");
  const { post, pipelines, warmUp } = await setUp(t, { credentialFile });
  await warmUp();
  writeFileSync(credentialFile, "new");
  await eventually("a new stream is opened", async () => (await post()).includes("Pipeline"));
  assert.equal(pipelines().at(-1)?.headers.authorization, "Bearer new");
});
