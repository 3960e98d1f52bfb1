import { AsyncResource } from "node:async_hooks";
import type * as OpenTelemetry from "@opentelemetry/api";

type Api = Pick<typeof OpenTelemetry, "context" | "propagation" | "trace" | "ROOT_CONTEXT" | "SpanStatusCode">;

const MODULE_SCOPE = new AsyncResource("claimlock");

let loading: Promise<void> | undefined;
/** Undefined while it is loading, and null if the optional dependency is not installed. */
let api: Api | null | undefined;

/** Preloads `@opentelemetry/api`, so that the first call does not wait for the import. */
export function prepareTraces(): Promise<void> {
  loading ??= load();
  return loading;
}

/** The API, if it is installed and {@link prepareTraces} has finished. */
export function tracingApi(): Api | undefined {
  return api ?? undefined;
}

/** Adds the active context with the application's propagators. Returns a promise only while the API is loading. */
export function injectContext(headers: Record<string, string>): Promise<void> | undefined {
  if (api === undefined) {
    return prepareTraces().then(() => injectContext(headers));
  }
  try {
    api?.propagation.inject(api.context.active(), headers);
  } catch {
    // A propagator must not fail a call.
  }
  return undefined;
}

/** Runs `work` outside the active trace and its baggage. Other async context stays. */
export function withoutTrace<T>(work: () => T): T {
  return api ? api.context.with(api.ROOT_CONTEXT, work) : work();
}

/**
 * Starts work that belongs to no request. It leaves all async context, which a `traceparent` function may read, and also
 * the trace, because this module may have been loaded during a request.
 */
export function detached<T>(work: () => T): T {
  return MODULE_SCOPE.runInAsyncScope(withoutTrace<T>, undefined, work);
}

/** Adds a `lease lost` span to the active trace, if that is sampled. */
export function traceLoss(reason: string, fencingToken: bigint): void {
  try {
    const parent = api?.trace.getSpanContext(api.context.active());
    if (api && parent && api.trace.isSpanContextValid(parent) && parent.traceFlags & 1) {
      const attributes = {
        "error.type": "lease_lost",
        "claimlock.outcome": "lost",
        "claimlock.fencing_token": Number(fencingToken),
        "claimlock.loss_reason": reason === "NOT_RENEWED" ? "unconfirmed" : reason.toLowerCase(),
      };
      const startTime = new Date();
      const span = api.trace.getTracer("claimlock").startSpan("lease lost", { attributes, startTime });
      span.setStatus({ code: api.SpanStatusCode.ERROR }).end(startTime);
    }
  } catch {
    // A tracer must not keep the holder from being notified.
  }
}

async function load(): Promise<void> {
  try {
    api = await import("@opentelemetry/api");
  } catch {
    api = null;
  }
}
