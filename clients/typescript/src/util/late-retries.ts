/** The schedule for storing what only this process knows: a claim's completion, or a step's late write. */

const INITIAL_BACKOFF = 250;
const MAX_BACKOFF = 5_000;
export const RETRY_TIMEOUT = 10 * 60_000;

/** The jittered pause after so many earlier retries. */
export function backoff(retries: number): number {
  return Math.min(INITIAL_BACKOFF * 2 ** retries, MAX_BACKOFF) * (0.5 + Math.random() / 2);
}
