import { ClaimlockError, LeaseLost } from "../errors.js";
import type { Claim, CompleteOptions, StoredResponse } from "../types.js";
import { backoff, RETRY_TIMEOUT } from "../util/late-retries.js";

/** Memory limit for pending responses. Beyond it, claims are completed without a response. */
const MAX_PENDING_BYTES = 64 * 1024 * 1024;

let pendingBytes = 0;

/** Retries a failed completion with backoff. The claim is renewed in the meantime, unless the caller has left it. */
export async function completeLater(
  claim: Claim & { readonly isClientClosing?: boolean },
  response: StoredResponse | undefined,
  options: CompleteOptions,
): Promise<void> {
  let stored = pendingBytes + (response?.body.length ?? 0) > MAX_PENDING_BYTES ? undefined : response;
  let { retention } = options;
  const size = stored?.body.length ?? 0;
  pendingBytes += size;
  try {
    // After this, the lease is left to expire and `onLeaseOver` applies.
    const until = performance.now() + RETRY_TIMEOUT;
    for (let retries = 0; performance.now() < until; retries++) {
      await sleep(backoff(retries));
      if (claim.isClientClosing) {
        // `close()` makes the last try. It waits for every call, so overlapping retries would keep it from returning.
        return;
      }
      try {
        // Otherwise the overlapping retries of several claims would keep a script alive until the last gave up.
        const inBackground = { ...(stored === undefined ? { retention } : options), keepsAlive: false };
        await claim.complete(stored, inBackground);
        return;
      } catch (error) {
        if (error instanceof LeaseLost || (error instanceof ClaimlockError && error.reason === "CLOSED")) {
          break;
        }
        if (error instanceof ClaimlockError && error.kind === "INVALID") {
          stored = undefined;
          retention = undefined;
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
