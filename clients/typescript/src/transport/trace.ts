/** Trace propagation headers. */
export type TraceContext = Record<string, string>;

type Inject = (into: TraceContext) => void;

let injecting: Promise<Inject> | undefined;
let inject: Inject | undefined;

/** Preloads `@opentelemetry/api`, so that the first call does not wait for the import. */
export function prepareTraces(): Promise<Inject> {
  injecting ??= load().then((loaded) => (inject = loaded));
  return injecting;
}

/** Headers for the active context, from the application's propagators. Empty without `@opentelemetry/api`. */
export async function activeContext(): Promise<TraceContext> {
  return carrierOf(inject ?? (await prepareTraces()));
}

/** Whether {@link activeContext} is known to be empty. */
export function isUntraced(): boolean {
  return inject !== undefined && Object.keys(carrierOf(inject)).length === 0;
}

function carrierOf(injectInto: Inject): TraceContext {
  const carrier: TraceContext = {};
  injectInto(carrier);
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
