import { test } from "node:test";
import { NodeTracerProvider } from "@opentelemetry/sdk-trace-node";
import { Claimlock } from "../src/index.js";
import { service, until } from "./support.js";
import { serve } from "./web/support.js";

test("the server span is the caller's child", async (t) => {
  const exported: Buffer[] = [];
  const collector = await serve((req, res) =>
    req.on("data", (chunk) => exported.push(chunk)).on("end", () => res.end()),
  );
  t.after(collector.close);
  process.env.OTEL_EXPORTER_OTLP_TRACES_ENDPOINT = `http://127.0.0.1:${collector.port}`;
  process.env.OTEL_BSP_SCHEDULE_DELAY = "100";
  await using server = await service();
  const provider = new NodeTracerProvider();
  provider.register();
  await using client = new Claimlock({ endpoint: server.endpoint });
  const call = (key: string) =>
    provider.getTracer("test").startActiveSpan(key, async (span) => {
      await client.idempotent({ key }, () => 1);
      const { traceId, spanId } = span.spanContext();
      // The OTLP encoding of a span's trace_id, span_id and parent_span_id.
      const child = new RegExp(`0a10${traceId}1208.{16}2208${spanId}`);
      await until("the span is exported", () => child.test(Buffer.concat(exported).toString("hex")));
    });
  await Promise.all([call("a"), call("b")]);
});
