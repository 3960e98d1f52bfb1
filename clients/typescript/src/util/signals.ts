import { setMaxListeners } from "node:events";

/**
 * Adds an abort listener and returns a function that removes it. Disables Node's listener leak warning, because many
 * calls may share one signal, such as a shutdown signal.
 */
export function onAbort(signal: AbortSignal | undefined, aborted: () => void): () => void {
  if (signal === undefined) {
    return () => {};
  }
  setMaxListeners(0, signal);
  signal.addEventListener("abort", aborted, { once: true });
  return () => signal.removeEventListener("abort", aborted);
}
