import { shareClasses } from "./util/copies.js";
import { escapeControls } from "./util/escape-controls.js";

/**
 * The category of an error.
 *
 * - `INVALID`: the request is malformed or too large (reason `TOO_LARGE`). It had no effect.
 * - `UNAUTHENTICATED`: the credential is missing or invalid. The request had no effect.
 * - `FORBIDDEN`: the credential lacks permission for this tenant or RPC. The request had no effect.
 * - `QUOTA`: a quota was exceeded, or claims are refused after a data loss. The request had no effect.
 * - `UNAVAILABLE`: the server or its store was unreachable until the deadline. The outcome is unknown.
 * - `RESPONSE_LOST`: the claim is completed, but the store lost its response. Do not retry.
 * - `SEALING_KEY_GONE`: the server lacks the claim's encryption key. Nothing is granted until the key is restored.
 * - `DEADLINE_EXCEEDED`: the request timed out. The outcome is unknown.
 * - `UNIMPLEMENTED`: the server does not support the RPC, or is not a Claimlock server.
 * - `DEFECT`: an internal error in the server or client. The outcome is unknown.
 * - `CANCELLED`: the caller's signal was aborted.
 * - `LOST`, `HELD`, `NOT_STORED`, `IN_FLIGHT`, `MISMATCH`, `UNCERTAIN`, `RESPONSE_GONE`, `NO_EFFECT`: see the
 *   subclasses of {@link ClaimlockError}.
 */
export type ErrorKind =
  | "INVALID"
  | "UNAUTHENTICATED"
  | "FORBIDDEN"
  | "QUOTA"
  | "UNAVAILABLE"
  | "RESPONSE_LOST"
  | "SEALING_KEY_GONE"
  | "DEADLINE_EXCEEDED"
  | "UNIMPLEMENTED"
  | "DEFECT"
  | "CANCELLED"
  | "LOST"
  | "HELD"
  | "NOT_STORED"
  | "IN_FLIGHT"
  | "MISMATCH"
  | "UNCERTAIN"
  | "RESPONSE_GONE"
  | "NO_EFFECT";

/** An invalid request field. */
export interface FieldViolation {
  /** The protobuf field name, such as `claim_token`. */
  readonly field: string;
  /** Why the value was rejected. */
  readonly description: string;
}

/** Optional properties of a {@link ClaimlockError}. */
export interface ErrorDetails {
  /** `google.rpc.ErrorInfo.reason`, such as `STORE_UNAVAILABLE`. */
  reason?: string | undefined;
  /** The suggested retry delay in milliseconds. */
  retryAfter?: number | undefined;
  /** The invalid fields. */
  fields?: readonly FieldViolation[] | undefined;
  /** True if the call is known to have had no effect. */
  nothingHappened?: boolean | undefined;
  /** The underlying error. */
  cause?: unknown;
}

/** The base class of the client's errors. Control characters are escaped in its message, but not in its properties. */
export class ClaimlockError extends Error {
  override name = "ClaimlockError";
  /** The error category. */
  readonly kind: ErrorKind;
  /** `google.rpc.ErrorInfo.reason`, such as `STORE_UNAVAILABLE`. May be empty. */
  readonly reason: string;
  /** The suggested retry delay in milliseconds, if any. */
  readonly retryAfter: number | undefined;
  /** The invalid fields, for kind `INVALID`. */
  readonly fields: readonly FieldViolation[];
  /** True if the call is known to have had no effect. */
  readonly nothingHappened: boolean;

  constructor(kind: ErrorKind, message: string, details: ErrorDetails = {}) {
    super(
      kind === "NO_EFFECT" ? message : escapeControls(message),
      "cause" in details ? { cause: details.cause } : undefined,
    );
    this.kind = kind;
    this.reason = details.reason ?? "";
    this.retryAfter = details.retryAfter;
    this.fields = details.fields ?? [];
    this.nothingHappened = details.nothingHappened ?? false;
  }
}

/**
 * The caller's `AbortSignal` was aborted; `cause` is its reason. An undelivered grant is rolled back in the background.
 */
export class Cancelled extends ClaimlockError {
  override name = "AbortError";
  /** Matches Node's `AbortError`. */
  readonly code = "ABORT_ERR";

  constructor(reason: unknown, details: Pick<ErrorDetails, "nothingHappened"> = {}) {
    super("CANCELLED", "request cancelled: the signal was aborted", { ...details, cause: reason });
  }
}

/**
 * Why a claim or lock is no longer held.
 *
 * - `NOT_FOUND`: the server has no record of it. It expired some time ago or never existed.
 * - `TAKEN_OVER`: it has since been granted to another holder.
 * - `RELEASED`: it was released or abandoned with this token, or this handle was handed over.
 * - `ADOPTED`: another caller adopted the lock's ticket.
 * - `FORCED`: an operator revoked it.
 * - `COMPLETED`: the claim is completed.
 * - `LEASE_OVER`: the server reported that the lease expired.
 * - `NOT_RENEWED`: detected locally. No renewal succeeded before the lease expired on the monotonic clock, or an
 *   `endOnClose` lease lost its connection.
 * - `UNKNOWN`: a reason that this client version does not recognise.
 */
export type LossReason =
  | "NOT_FOUND"
  | "TAKEN_OVER"
  | "RELEASED"
  | "ADOPTED"
  | "FORCED"
  | "COMPLETED"
  | "LEASE_OVER"
  | "NOT_RENEWED"
  | "UNKNOWN";

/** A claim or lock is no longer held. Stop the work: another holder may be running it. */
export class LeaseLost extends ClaimlockError {
  override name = "LeaseLost";
  /** Why it is no longer held. */
  declare readonly reason: LossReason;
  /** The result that was not stored, if `afterWork` is true. */
  readonly result: unknown;
  /** True if the loss was detected after the work finished, so the work may have run twice. */
  readonly afterWork: boolean;

  constructor(reason: LossReason, message: string, work?: { readonly result: unknown; readonly cause: LeaseLost }) {
    super("LOST", message, work === undefined ? { reason } : { reason, cause: work.cause });
    this.afterWork = work !== undefined;
    this.result = work?.result;
  }
}

/** A current holder of a lock. */
export interface LockHolder {
  /** The holder's self-reported name. */
  readonly holder: string;
  /** The fencing token of its grant. */
  readonly fencingToken: bigint;
  /** The mode in which it holds the lock. */
  readonly mode: "exclusive" | "shared";
  /** Time since acquisition, in milliseconds. */
  readonly heldFor: number;
  /** The remaining lease in milliseconds. */
  readonly leaseLeft: number;
}

/** The lock was still held when the wait timed out. Retry after `retryAfter` milliseconds. */
export class LockHeld extends ClaimlockError {
  override name = "LockHeld";
  /** The name of the held resource, as the caller gave it. */
  readonly resource: string;
  /** Up to ten holders. Empty if only `holdAtLeast` or `lockDelay` blocks the lock. */
  readonly holders: readonly LockHolder[];
  /** The number of queued waiters. */
  readonly queueLength: number;

  constructor(resource: string, held: { holders: readonly LockHolder[]; queueLength: number; retryAfter: number }) {
    // Omits default holders, which contain a host name: some frameworks send error messages to HTTP callers.
    const by = held.holders.find(({ holder }) => holder !== "" && !/ pid \d+$/.test(holder))?.holder;
    super(
      "HELD",
      `the lock ${JSON.stringify(resource)} is held${by === undefined ? "" : ` by ${by}`}; retry later or increase wait`,
      { retryAfter: held.retryAfter, nothingHappened: true },
    );
    this.resource = resource;
    this.holders = held.holders;
    this.queueLength = held.queueLength;
  }
}

/**
 * The work finished, but its result could not be stored; see `cause`. Do not rerun it blindly. If `completed` is false,
 * the client retries for ten minutes, or until it is closed. If the lease expires first, `onLeaseOver` applies.
 */
export class NotStored extends ClaimlockError {
  override name = "NotStored";
  /** The result of the work. */
  readonly result: unknown;
  /** True if the claim was completed without a result, so the work will not run again. */
  readonly completed: boolean;

  constructor(
    message: string,
    details: { result: unknown; completed: boolean; retryAfter?: number | undefined; cause: unknown },
  ) {
    super("NOT_STORED", message, { retryAfter: details.retryAfter, cause: details.cause });
    this.result = details.result;
    this.completed = details.completed;
  }
}

/** Another caller holds the claim. Retry after `retryAfter` milliseconds. HTTP: 409 with Retry-After. */
export class InFlight extends ClaimlockError {
  override name = "InFlight";
  declare readonly retryAfter: number;
  /** The holder's remaining lease in milliseconds. */
  readonly leaseLeft: number;

  constructor(key: string, inFlight: { retryAfter: number; leaseLeft: number }) {
    super("IN_FLIGHT", `a request with key ${JSON.stringify(key)} is in progress; retry later`, {
      retryAfter: inFlight.retryAfter,
      nothingHappened: true,
    });
    this.leaseLeft = inFlight.leaseLeft;
  }
}

/**
 * The outcome of a `callOnce` is unknown, or a resumable function is unfinished; see `cause`, if any. A retry with the
 * same key looks the call up, or continues the function.
 */
export class CallPending extends InFlight {
  override name = "CallPending";
  override readonly nothingHappened: boolean = false;
  /** The call's `id` in the view `claimlock_pending`, or the function's in `claimlock_unfinished`. */
  readonly reference: string;

  constructor(name: string, reference: string, options: { cause?: unknown } = {}) {
    super("", { retryAfter: 1000, leaseLeft: 0 });
    this.message = `call ${escapeControls(JSON.stringify(name))} with reference ${reference} is pending: its outcome is unknown; retry with the same key`;
    this.reference = reference;
    this.cause = options.cause;
  }
}

/** The key was already used for a different request. HTTP: 422. */
export class Mismatch extends ClaimlockError {
  override name = "Mismatch";
  /** The operation that first used the key. */
  readonly operation: string;

  constructor(key: string, operation: string) {
    super(
      "MISMATCH",
      `key ${JSON.stringify(key)} was already used for a different request${operation === "" ? "" : ` (${operation})`}; use a new key`,
      { nothingHappened: true },
    );
    this.operation = operation;
  }
}

/** An earlier attempt stopped with an unknown outcome. An operator must run `claimlock claims resolve`. HTTP: 409. */
export class Uncertain extends ClaimlockError {
  override name = "Uncertain";
  /** When that attempt's lease expired. */
  readonly since: Date | undefined;

  constructor(key: string, since: Date | undefined) {
    super(
      "UNCERTAIN",
      `the outcome for key ${JSON.stringify(key)} is uncertain; an operator must resolve it (claimlock claims resolve)`,
      { nothingHappened: true },
    );
    this.since = since;
  }
}

/** The claim is completed, but its result has expired or was never stored. HTTP: 409. */
export class ResponseGone extends ClaimlockError {
  override name = "ResponseGone";

  constructor(key: string) {
    super("RESPONSE_GONE", `key ${JSON.stringify(key)} is completed, but its result has expired or was not stored`, {
      nothingHappened: true,
    });
  }
}

/** Throw this from work that failed without side effects, so that a retry can run it again. It frees one claim. */
export class NoEffect extends ClaimlockError {
  override name = "NoEffect";

  constructor(message: string, options: { cause?: unknown } = {}) {
    super("NO_EFFECT", message, options);
  }
}

shareClasses({
  ClaimlockError,
  Cancelled,
  LeaseLost,
  LockHeld,
  NotStored,
  InFlight,
  CallPending,
  Mismatch,
  Uncertain,
  ResponseGone,
  NoEffect,
});
