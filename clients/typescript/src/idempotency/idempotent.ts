import type { Context } from "../context.js";
import {
  Cancelled,
  ClaimlockError,
  InFlight,
  LeaseLost,
  Mismatch,
  NoEffect,
  NotStored,
  ResponseGone,
  Uncertain,
} from "../errors.js";
import { bytes } from "../transport/wire.js";
import { type Claim, type Done, type IdempotentRequest, type Reference, StoredResponse } from "../types.js";
import { checkWork } from "../util/check-work.js";
import { parse, stringify } from "../util/extended-json.js";
import { onAbort } from "../util/signals.js";
import { begin, type HeldClaim } from "./claim.js";

const CONTENT_TYPE = "content-type";
const JSON_TYPE = "application/json";
const EXTENDED_JSON_TYPE = "application/vnd.claimlock.js+json";

/** Does the work unless it has been done, and remembers its result. */
export async function idempotent<T, S>(
  context: Context,
  request: IdempotentRequest,
  work: (claim: Claim) => Promise<T> | T,
  reference: Reference<T, S> | undefined,
): Promise<Done<T>> {
  checkWork(work);
  const { key, signal } = request;
  const attempt = await begin(context, request);
  switch (attempt.outcome) {
    case "claimed":
      break;
    case "replay":
      if (attempt.response === undefined) {
        throw new ResponseGone(key);
      }
      return { value: await replayed(attempt.response, reference), replayed: true };
    case "inFlight":
      throw new InFlight(key, attempt);
    case "mismatch":
      throw new Mismatch(key, attempt.operation);
    case "uncertain":
      throw new Uncertain(key, attempt.since);
    case "lost":
      throw attempt.loss;
  }
  const { claim } = attempt;
  if (signal?.aborted) {
    claim.abandonInBackground("none", "its caller gave up before the work was started", { keepCheckpoint: true });
    throw new Cancelled(signal.reason, { nothingHappened: true });
  }
  const result = await done(claim, signal, work);
  return { value: await stored(claim, request, result, reference), replayed: false };
}

async function replayed<T, S>(response: StoredResponse, reference: Reference<T, S> | undefined): Promise<T> {
  return reference === undefined ? restored<T>(response) : reference.restore(restored<S>(response));
}

/** The result of the work. Where it fails, its claim is abandoned. */
async function done<T>(
  claim: HeldClaim,
  signal: AbortSignal | undefined,
  work: (claim: Claim) => Promise<T> | T,
): Promise<T> {
  const unlisten = onAbort(signal, () => claim.interrupt(signal?.reason));
  try {
    return await work(claim);
  } catch (error) {
    const effect = error instanceof NoEffect ? "none" : "unknown";
    if (signal?.aborted) {
      claim.abandonInBackground(effect, "its caller gave up in mid-work");
    } else {
      // What does not get through is bounded by the lease. What the work says is what counts.
      await claim.abandon(effect, "the work failed").catch(() => {});
    }
    throw error;
  } finally {
    unlisten();
  }
}

/** Stores the result, and gives it back as it will be replayed, or as it is where a reference is stored in its place. */
async function stored<T, S>(
  claim: HeldClaim,
  request: IdempotentRequest,
  result: T,
  reference: Reference<T, S> | undefined,
): Promise<T> {
  const { timeout, responseRetention } = request;
  let response: StoredResponse;
  let value: T;
  try {
    response = await toStore(reference === undefined ? result : await reference.storeAs(result));
    value = reference === undefined ? restored<T>(response) : result;
  } catch (error) {
    // Whatever it is: a lock that was lost there, or a service that could not be asked, says nothing of this claim.
    throw await notStored(claim, request, result, error, { canNeverBe: true });
  }
  try {
    await claim.complete(response, { timeout, responseRetention });
    return value;
  } catch (error) {
    if (error instanceof LeaseLost) {
      throw lostAfterWork(error, result);
    }
    const canNeverBe = !(error instanceof ClaimlockError) || error.kind === "INVALID";
    throw await notStored(claim, request, result, error, { canNeverBe });
  }
}

async function notStored(
  claim: HeldClaim,
  { timeout }: IdempotentRequest,
  result: unknown,
  cause: unknown,
  { canNeverBe }: { canNeverBe: boolean },
): Promise<NotStored | LeaseLost> {
  const why = cause instanceof Error ? cause.message : String(cause);
  let completed = false;
  if (canNeverBe) {
    // Such a result is not stored on a second try either: at least nobody is to do the work again.
    try {
      await claim.complete(undefined, { timeout });
      completed = true;
    } catch (error) {
      if (error instanceof LeaseLost) {
        return lostAfterWork(error, result);
      }
    }
  }
  if (!completed) {
    claim.leave();
  }
  const what = completed ? "is stored as done, but without its result" : "was done, but its result is not stored";
  return new NotStored(`the work ${what}: ${why}`, {
    result,
    completed,
    retryAfter: cause instanceof ClaimlockError ? cause.retryAfter : undefined,
    cause,
  });
}

function lostAfterWork(loss: LeaseLost, result: unknown): LeaseLost {
  const message = `the work was done, but it may have been done twice, and this result is not stored: ${loss.message}`;
  return new LeaseLost(loss.reason, message, { result, cause: loss });
}

/**
 * A result as it is stored: a response as it is, a value as its JSON with status 0 and `content-type: application/json`, no value
 * as an empty body with status 0. A value that needs extended JSON has its own content type.
 */
async function toStore(result: unknown): Promise<StoredResponse> {
  if (result instanceof StoredResponse) {
    bytes(result.body, "StoredResponse.body");
    return result;
  }
  if (result === undefined) {
    return new StoredResponse(0);
  }
  const { text, isPlain } = stringify(result);
  return new StoredResponse(0, await text, [[CONTENT_TYPE, isPlain ? JSON_TYPE : EXTENDED_JSON_TYPE]]);
}

/** What was given to {@link toStore}, by its shape. */
function restored<T>(response: StoredResponse): T {
  const [header] = response.headers;
  if (response.status !== 0) {
    return response as T;
  }
  if (header === undefined && response.body.byteLength === 0) {
    return undefined as T;
  }
  const type = header?.[0] === CONTENT_TYPE && response.headers.length === 1 ? header[1] : undefined;
  if (type === EXTENDED_JSON_TYPE) {
    return parse(response.text()) as T;
  }
  return type === JSON_TYPE ? JSON.parse(response.text()) : (response as T);
}
