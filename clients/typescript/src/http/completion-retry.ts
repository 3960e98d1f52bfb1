import { ClaimlockError, LeaseLost } from "../errors.js";
import type { Claim, CompleteOptions, StoredResponse } from "../types.js";

const INITIAL_BACKOFF = 250;
const MAX_BACKOFF = 5_000;
/** After this, the lease is left to expire and `onLeaseOver` applies. */
const RETRY_TIMEOUT = 10 * 60_000;
/** Memory limit for pending responses. Beyond it, claims are completed without a response. */
const MAX_PENDING_BYTES = 64 * 1024 * 1024;

let pendingBytes = 0;

/** Retries a failed completion with backoff. The claim is renewed in the meantime. */
export async function completeLater(
  claim: Claim,
  response: StoredResponse | undefined,
  options: CompleteOptions,
): Promise<void> {
  let stored = pendingBytes + (response?.body.length ?? 0) > MAX_PENDING_BYTES ? undefined : response;
  const size = stored?.body.length ?? 0;
  pendingBytes += size;
  try {
    const until = performance.now() + RETRY_TIMEOUT;
    for (let backoff = INITIAL_BACKOFF; performance.now() < until; backoff = Math.min(backoff * 2, MAX_BACKOFF)) {
      await sleep(backoff * (0.5 + Math.random() / 2));
      try {
        await claim.complete(stored, stored === undefined ? {} : options);
        return;
      } catch (error) {
        if (error instanceof LeaseLost || (error instanceof ClaimlockError && error.reason === "CLOSED")) {
          break;
        }
        if (error instanceof ClaimlockError && error.kind === "INVALID") {
          stored = undefined;
        }
      }
    }
    // Harmless if the claim is lost or the client is closed.
    claim.leave();
  } finally {
    pendingBytes -= size;
  }
}

/** Does not keep the process alive. */
function sleep(milliseconds: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, milliseconds).unref());
}
