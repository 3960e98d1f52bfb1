/** What goes along with a call for the sake of traces: header names and values. */
export type TraceContext = Record<string, string>;

type Inject = (into: TraceContext) => void;

let injecting: Promise<Inject> | undefined;

/** Looks for `@opentelemetry/api`, so that no call waits for that. */
export function prepareTraces(): void {
  injecting ??= load();
}

/** The active context, as the propagators that the application set up have it; nothing without `@opentelemetry/api`. */
export async function activeContext(): Promise<TraceContext> {
  injecting ??= load();
  const carrier: TraceContext = {};
  (await injecting)(carrier);
  return carrier;
}

async function load(): Promise<Inject> {
  try {
    const { context, propagation } = await import("@opentelemetry/api");
    return (carrier) => propagation.inject(context.active(), carrier);
  } catch {
    // It is not installed.
    return () => {};
  }
}
