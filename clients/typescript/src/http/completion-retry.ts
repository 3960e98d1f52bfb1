import { ClaimlockError, LeaseLost } from "../errors.js";
import type { Claim, CompleteOptions, StoredResponse } from "../types.js";

const FIRST_PAUSE = 250;
const LONGEST_PAUSE = 5_000;
/** So long it is tried: then the claim is left to its lease, and its policy decides. */
const PATIENCE = 10 * 60_000;
/** So many bytes of responses at most wait for the service to come back; of more it is remembered only that they were made. */
const MOST_WAITING = 64 * 1024 * 1024;

let waiting = 0;

/** Completes a claim whose work is done, in the background, as soon as the service can be asked. The claim is kept alive meanwhile. */
export async function completeLater(
  claim: Claim,
  response: StoredResponse | undefined,
  options: CompleteOptions,
): Promise<void> {
  let stored = waiting + (response?.body.length ?? 0) > MOST_WAITING ? undefined : response;
  const size = stored?.body.length ?? 0;
  waiting += size;
  try {
    const until = performance.now() + PATIENCE;
    for (let pause = FIRST_PAUSE; performance.now() < until; pause = Math.min(pause * 2, LONGEST_PAUSE)) {
      await rest(pause * (0.5 + Math.random() / 2));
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
    // Of one that is lost, or whose client was closed, this says nothing more.
    claim.leave();
  } finally {
    waiting -= size;
  }
}

/** Does not keep the process from ending. */
function rest(milliseconds: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, milliseconds).unref());
}
