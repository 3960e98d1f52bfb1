import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { test } from "node:test";
import { type Span, SpanStatusCode, trace } from "@opentelemetry/api";
import { InMemorySpanExporter } from "@opentelemetry/sdk-trace";
import { registerTracing } from "../conformance/register-tracing.js";
import { Claimlock, type HeldLock } from "../src/index.js";
import { Session } from "../src/transport/session.js";
import { errorOf, fired, pause, service, until } from "./support.js";
import { serve } from "./web/support.js";

const exporter = new InMemorySpanExporter();
const processor = registerTracing(exporter);
const inRequest = <T>(work: (span: Span) => T) => trace.getTracer("test").startActiveSpan("request", work);

test("the server span is the caller's child", async (t) => {
  const exported: Buffer[] = [];
  const collector = await serve((req, res) =>
    req.on("data", (chunk) => exported.push(chunk)).on("end", () => res.end()),
  );
  t.after(collector.close);
  process.env.OTEL_EXPORTER_OTLP_TRACES_ENDPOINT = `http://127.0.0.1:${collector.port}`;
  process.env.OTEL_BSP_SCHEDULE_DELAY = "100";
  await using server = await service();
  await using unary = new Claimlock({ endpoint: server.endpoint });
  await using pipelined = new Claimlock({ endpoint: server.endpoint, pipeline: true });
  const call = (client: Claimlock, key: string) =>
    inRequest(async (span) => {
      await client.idempotent({ key, onLeaseOver: "takeOver" }, () => 1);
      const { traceId, spanId } = span.spanContext();
      // The OTLP encoding of a span's trace_id, span_id and parent_span_id.
      const child = new RegExp(`0a10${traceId}1208.{16}2208${spanId}`);
      await until("the span is exported", () => child.test(Buffer.concat(exported).toString("hex")));
    });
  await Promise.all([call(unary, "a"), call(unary, "b"), call(pipelined, "c"), call(pipelined, "d")]);
});

test("waits and leases survive rotations, and streams belong to no request", async (t) => {
  await using server = await service({ args: ["--max-stream-duration", "1s"] });
  const own = new AsyncLocalStorage<string>();
  const requests = t.mock.method(Session.prototype, "request");
  await using holder = new Claimlock({ endpoint: server.endpoint, traceparent: () => own.getStore() });
  await using pipelined = new Claimlock({ endpoint: server.endpoint, pipeline: true });
  const traceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
  const lock = await own.run(traceparent, () => inRequest(() => holder.lock("r", { endOnClose: true })));
  const wait = (client: Claimlock) => inRequest(() => errorOf(client.lock("r", { wait: 2500 })));
  const refusals = await Promise.all([holder, pipelined].map(wait));
  assert.deepEqual([...refusals.map(({ name }) => name), lock.signal.aborted], ["LockHeld", "LockHeld", false]);
  const sent = requests.mock.calls.map(({ arguments: [{ ":path": path, traceparent, "claimlock-drain-ok": ok }] }) =>
    [String(path).split("/")[2], traceparent ? "traced" : "untraced", ok ?? "false"].join(" "),
  );
  const waits = ["AcquireLock traced true", "KeepAlive untraced true", "Pipeline untraced true"];
  assert.deepEqual(new Set(sent), new Set(["AcquireLock traced false", ...waits]));
  assert(waits.every((kind) => sent.filter((each) => each === kind).length > 1));
});

test("abandon and close run abort listeners in their caller's context", async () => {
  await using server = await service();
  await using client = new Claimlock({ endpoint: server.endpoint });
  const caller = new AsyncLocalStorage<string>();
  const [attempt, lock] = await caller.run("holder", () =>
    Promise.all([client.begin({ key: "k", onLeaseOver: "takeOver" }), client.lock("r")]),
  );
  assert(attempt.outcome === "claimed");
  const seen: unknown[] = [];
  attempt.claim.signal.onabort = lock.signal.onabort = () => seen.push(caller.getStore());
  await caller.run("abandon", () => attempt.claim.abandon("none", "test"));
  await caller.run("close", () => client.close());
  assert.deepEqual(seen, ["abandon", "close"]);
});

test("a loss is recorded once, in the holder's trace", async (t) => {
  await using server = await service();
  await using client = new Claimlock({ endpoint: server.endpoint });
  const revoke = ({ resource, token }: HeldLock) => client.releaseLock({ resource, lockToken: token });
  const expire = (lock: HeldLock) => fired(lock.signal);
  const breakTracer = () => t.mock.method(processor, "onStart", () => assert.fail("a bug"), { times: 1 });
  const cases: [reason: string | undefined, renew: boolean, end: (lock: HeldLock) => Promise<unknown>][] = [
    [undefined, true, (lock) => lock.release().then(() => lock.release())],
    [undefined, false, expire],
    ["unconfirmed", false, (lock) => expire(lock).then(() => errorOf(lock.release()))],
    ["unconfirmed", false, (lock) => expire(lock).then(() => errorOf(lock[Symbol.asyncDispose]()))],
    [undefined, true, (lock) => Promise.all([breakTracer(), revoke(lock), expire(lock)])],
    ["released", true, (lock) => Promise.all([revoke(lock), expire(lock)]).then(() => lock.release())],
    ["lease_over", true, (lock) => Promise.all([lock.leave(), pause(1200)]).then(() => errorOf(lock.release()))],
    ["unconfirmed", true, (lock) => server.kill().then(() => expire(lock))],
  ];
  for (const [index, [reason, renew, end]] of cases.entries()) {
    exporter.reset();
    const [holder, lock] = await inRequest((span) =>
      Promise.all([span, client.lock(`${index}`, { lease: 1000, lockDelay: 0, renew })]),
    );
    // The signal comes before the span, so a slow processor cannot delay it.
    lock.signal.onabort = () => assert.deepEqual([trace.getActiveSpan(), exporter.getFinishedSpans()], [holder, []]);
    await inRequest(() => end(lock));
    const attributes = {
      "error.type": "lease_lost",
      "claimlock.outcome": "lost",
      "claimlock.fencing_token": Number(lock.fencingToken),
      "claimlock.loss_reason": reason,
    };
    assert.deepEqual(
      exporter.getFinishedSpans().map((s) => [s.name, s.parentSpanContext, s.status.code, s.duration, s.attributes]),
      reason ? [["lease lost", holder.spanContext(), SpanStatusCode.ERROR, [0, 0], attributes]] : [],
    );
  }
});
