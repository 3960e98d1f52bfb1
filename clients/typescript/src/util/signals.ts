import { setMaxListeners } from "node:events";

/**
 * Listens to a signal until what is returned is called. One signal may be that of any number of calls, as that of a process which
 * shuts down is; Node takes more than ten for a leak.
 */
export function onAbort(signal: AbortSignal | undefined, aborted: () => void): () => void {
  if (signal === undefined) {
    return () => {};
  }
  setMaxListeners(0, signal);
  signal.addEventListener("abort", aborted, { once: true });
  return () => signal.removeEventListener("abort", aborted);
}
