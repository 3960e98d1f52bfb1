import { setMaxListeners } from "node:events";

/** An abort signal for internal use. Creating an AbortController and listening to it costs as much as encoding a request. */
export class Cancellation {
  aborted = false;
  readonly reason = undefined;
  readonly listeners = new Set<() => void>();

  abort(): void {
    this.aborted = true;
    for (const listener of this.listeners) {
      this.listeners.delete(listener);
      listener();
    }
  }
}

export type Signal = AbortSignal | Cancellation;

/**
 * Adds an abort listener and returns a function that removes it. Disables Node's listener leak warning, because many
 * calls may share one signal, such as a shutdown signal.
 */
export function onAbort(signal: Signal | undefined, aborted: () => void): () => void {
  if (signal === undefined) {
    return () => {};
  }
  // Not `instanceof`: the middleware and the client may come from different copies of this package.
  if (!("addEventListener" in signal)) {
    signal.listeners.add(aborted);
    return () => signal.listeners.delete(aborted);
  }
  setMaxListeners(0, signal);
  signal.addEventListener("abort", aborted, { once: true });
  return () => signal.removeEventListener("abort", aborted);
}

/** Runs `step` with a signal that aborts as soon as one of `signals` does. */
export async function withAnySignal<T>(
  signals: readonly (Signal | undefined)[],
  step: (stop: AbortSignal) => Promise<T>,
): Promise<T> {
  const stop = new AbortController();
  const listeners = signals.map((signal) => {
    if (signal?.aborted) {
      stop.abort(signal.reason);
    }
    return onAbort(signal, () => stop.abort(signal?.reason));
  });
  try {
    return await step(stop.signal);
  } finally {
    listeners.forEach((unlisten) => void unlisten());
  }
}
