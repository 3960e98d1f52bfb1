/** Trace propagation headers. */
export type TraceContext = Record<string, string>;

type Inject = (into: TraceContext) => void;

let injecting: Promise<Inject> | undefined;

/** Preloads `@opentelemetry/api`, so that the first call does not wait for the import. */
export function prepareTraces(): void {
  injecting ??= load();
}

/** Headers for the active context, from the application's propagators. Empty without `@opentelemetry/api`. */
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
    // The optional dependency is not installed.
    return () => {};
  }
}
