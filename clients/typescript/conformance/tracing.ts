/** Preloaded with `node --import`, this exports a checkout service's spans over OTLP. */
import { OTLPTraceExporter } from "@opentelemetry/exporter-trace-otlp-proto";
import { registerTracing } from "./register-tracing.js";

registerTracing(new OTLPTraceExporter());
