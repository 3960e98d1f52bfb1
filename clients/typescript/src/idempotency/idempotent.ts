import type { Context } from "../context.js";
import {
  Cancelled,
  ClaimlockError,
  InFlight,
  LeaseLost,
  Mismatch,
  NotStored,
  ResponseGone,
  Uncertain,
} from "../errors.js";
import { bytes } from "../transport/wire.js";
import { type Claim, type IdempotentRequest, type IdempotentResult, type Reference, StoredResponse } from "../types.js";
import { checkWork } from "../util/check-work.js";
import { EXTENDED_JSON_TYPE, OpaqueValue, parse, stringify } from "../util/extended-json.js";
import { invalid } from "../util/invalid-argument.js";
import { onAbort } from "../util/signals.js";
import { warnOnce } from "../util/warnings.js";
import { begin, type HeldClaim } from "./claim.js";
import { effectOfFailure } from "./effect.js";

const CONTENT_TYPE = "content-type";
const JSON_TYPE = "application/json";

/** Implements `Claimlock.idempotent`. */
export async function idempotent<T, S>(
  context: Context,
  request: IdempotentRequest,
  work: (claim: Claim) => Promise<T> | T,
  reference: Reference<T, S> | undefined,
): Promise<IdempotentResult<T>> {
  checkWork(work);
  // Not `checkOptions`: a repository with further members can serve as a reference.
  if (reference !== undefined && [reference?.storeAs, reference?.restore].some((one) => typeof one !== "function")) {
    throw invalid("reference", "expected the functions storeAs and restore; other options belong in the request");
  }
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
    claim.abandonInBackground("none", "caller cancelled before the work started", { keepCheckpoint: true });
    throw new Cancelled(signal.reason, { nothingHappened: true });
  }
  const result = await runWork(claim, signal, work);
  return { value: await storeResult(claim, request, result, reference), replayed: false };
}

async function replayed<T, S>(response: StoredResponse, reference: Reference<T, S> | undefined): Promise<T> {
  return reference === undefined ? decodeResult<T>(response) : reference.restore(decodeResult<S>(response));
}

/** Runs the work, and abandons the claim if it throws. */
async function runWork<T>(
  claim: HeldClaim,
  signal: AbortSignal | undefined,
  work: (claim: Claim) => Promise<T> | T,
): Promise<T> {
  const unlisten = onAbort(signal, () => claim.interrupt(signal?.reason));
  const effectOf = effectOfFailure();
  try {
    const result = await claim.run(work);
    // Before `storeAs`, which should not see a result that cannot be stored.
    throwIfUnresolved(claim);
    return result;
  } catch (error) {
    const effect = effectOf(error);
    const unresolved = claim.unresolved(error);
    if (signal?.aborted) {
      claim.abandonInBackground(effect, "caller cancelled during the work");
    } else {
      // If this fails, the lease expires. The work's own error takes precedence.
      await claim.abandon(effect, "the work failed").catch(() => {});
    }
    throw unresolved === undefined ? error : unresolved.error;
  } finally {
    unlisten();
  }
}

function throwIfUnresolved(claim: HeldClaim): void {
  const unresolved = claim.unresolved();
  if (unresolved !== undefined) {
    throw unresolved.error;
  }
}

/** Stores the result. Returns it as a replay would, or unchanged if it is not stored itself. */
async function storeResult<T, S>(
  claim: HeldClaim,
  request: IdempotentRequest,
  result: T,
  reference: Reference<T, S> | undefined,
): Promise<T> {
  const { timeout, responseRetention } = request;
  let response: StoredResponse | undefined;
  let value = result;
  try {
    response = await encodeResult(reference === undefined ? result : await reference.storeAs(result));
    value = reference === undefined && response !== undefined ? decodeResult<T>(response) : result;
  } catch (error) {
    // Even a LeaseLost or UNAVAILABLE thrown by `storeAs` is unrelated to this claim.
    throw await notStored(claim, request, result, error, { isPermanent: true });
  }
  try {
    await claim.complete(response, { timeout, responseRetention: response && responseRetention });
    return value;
  } catch (error) {
    throwIfUnresolved(claim);
    if (error instanceof LeaseLost) {
      throw lostAfterWork(error, result);
    }
    const isPermanent = !(error instanceof ClaimlockError) || error.kind === "INVALID";
    throw await notStored(claim, request, result, error, { isPermanent });
  }
}

async function notStored(
  claim: HeldClaim,
  { timeout }: IdempotentRequest,
  result: unknown,
  cause: unknown,
  { isPermanent }: { isPermanent: boolean },
): Promise<NotStored | LeaseLost> {
  const why = cause instanceof Error ? cause.message : String(cause);
  let completed = false;
  if (isPermanent) {
    // A retry would fail too. Complete without a result, so that the work does not run again.
    try {
      await claim.complete(undefined, { timeout });
      completed = true;
    } catch (error) {
      throwIfUnresolved(claim);
      if (error instanceof LeaseLost) {
        return lostAfterWork(error, result);
      }
    }
  }
  if (!completed) {
    claim.leaveAndCompleteLater();
  }
  const what = completed ? "was marked completed without its result" : "finished, but its result was not stored";
  return new NotStored(`the work ${what}: ${why}`, {
    result,
    completed,
    retryAfter: cause instanceof ClaimlockError ? cause.retryAfter : undefined,
    cause,
  });
}

function lostAfterWork(loss: LeaseLost, result: unknown): LeaseLost {
  const message = `the work finished, but may have run twice, and this result was not stored: ${loss.message}`;
  return new LeaseLost(loss.reason, message, { result, cause: loss });
}

/**
 * Encodes a value as JSON or extended JSON with status 0, and `undefined` as an empty body with status 0. A
 * `StoredResponse` is stored unchanged. Returns undefined if a part of the value, such as a promise, cannot be read.
 */
async function encodeResult(result: unknown): Promise<StoredResponse | undefined> {
  if (result instanceof StoredResponse) {
    bytes(result.body, "StoredResponse.body");
    return result;
  }
  if (result === undefined) {
    return new StoredResponse(0);
  }
  try {
    const { text, isPlain } = stringify(result);
    return new StoredResponse(0, await text, [[CONTENT_TYPE, isPlain ? JSON_TYPE : EXTENDED_JSON_TYPE]]);
  } catch (error) {
    if (!(error instanceof OpaqueValue && error.isPartOf(result))) {
      throw error;
    }
    warnOnce(`a result was not stored, so its retries will throw ResponseGone: ${error.message}`);
    return undefined;
  }
}

/** The inverse of {@link encodeResult}. */
function decodeResult<T>(response: StoredResponse): T {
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
