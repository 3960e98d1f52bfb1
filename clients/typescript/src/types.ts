import { inspect } from "node:util";
import type { LeaseLost, LockHolder } from "./errors.js";
import { shareClasses } from "./util/copies.js";
import { invalid } from "./util/invalid-argument.js";

/** Bytes, or a string to encode as UTF-8. */
export type Bytes = Uint8Array | string;

/** The policy for a claim whose lease expires: the next caller takes it over, or it becomes uncertain. */
export type OnLeaseOver = "takeOver" | "markUncertain";

/** Any accepted spelling of an {@link OnLeaseOver} policy. */
export type LeaseOverPolicyName = OnLeaseOver | "take_over" | "take-over" | "mark_uncertain" | "mark-uncertain";

/**
 * Parses a policy name in camelCase, snake_case or kebab-case, ignoring letter case.
 *
 * @throws ClaimlockError of kind `INVALID` for any other value, including `undefined`.
 */
export function leaseOverPolicy(value: unknown): OnLeaseOver {
  const name = typeof value === "string" ? value : "";
  if (/^take[-_]?over$/i.test(name)) {
    return "takeOver";
  }
  if (/^mark[-_]?uncertain$/i.test(name)) {
    return "markUncertain";
  }
  throw invalid("onLeaseOver", `unknown policy ${inspect(value)}; expected 'takeOver' or 'markUncertain'`);
}

/** Whether the work of an abandoned claim may have had side effects. */
export type Effect = "none" | "unknown";

/** Options common to claims and locks. */
export interface GrantOptions {
  /**
   * Identifies one execution: 16 to 64 characters from `[A-Za-z0-9_-]`. Default: random. Requests with the same token
   * share a grant, so never reuse it for another execution. An undelivered grant to a supplied token is not rolled
   * back: retry to recover it.
   */
  token?: string | undefined;
  /** A human-readable name for the holder. At most 255 bytes. Default: `<hostname> pid <pid>`. */
  holder?: string | undefined;
  /** The lease in milliseconds, renewed every third of its duration unless it is fixed. Default: 30 s. */
  lease?: number | undefined;
  /** The maximum wait in milliseconds. Default: 0. */
  wait?: number | undefined;
  /**
   * End the lease when the connection closes, so that others need not wait for expiry after a crash. A network failure
   * can then also end it, which is reported as a loss. Default: false.
   */
  endOnClose?: boolean | undefined;
  /** The timeout of each call in milliseconds, in addition to `wait`. Default: the client's `callTimeout`. */
  timeout?: number | undefined;
  /** Cancels the request. An undelivered grant is rolled back in the background. */
  signal?: AbortSignal | undefined;
}

/** A request to claim an idempotency key. */
export interface ClaimRequest extends GrantOptions {
  /** The idempotency key, 1 to 255 printable ASCII characters. */
  key: string;
  /**
   * The key's namespace, such as a user ID. At most 255 printable ASCII characters. Omit it, or pass `""`, for a key that
   * all callers share. `undefined` and `null` are refused, as is text such as `"undefined"` or `"[object Object]"`.
   */
  scope?: string;
  /** A name such as `POST /v1/charges`, at most 255 bytes. Reusing a key for another operation is a mismatch. */
  operation?: string | undefined;
  /** The request content: JSON, which may contain Map, Set, bigint, bytes, Blob and FormData. Key order is ignored. */
  json?: unknown;
  /** The request content as JSON text. */
  jsonBody?: Bytes | undefined;
  /** The request content as opaque bytes. */
  body?: Bytes | undefined;
  /** A digest of the request content, 1 to 64 bytes. */
  fingerprint?: Uint8Array | undefined;
  /** How long the key is retained, in milliseconds. Default: 24 h. */
  retention?: number | undefined;
  /**
   * What a retry does after a failure or crash whose effect is unknown. `markUncertain` rejects it until an operator
   * resolves the claim. `takeOver` runs the work again, which must then be safe to repeat.
   */
  onLeaseOver: LeaseOverPolicyName;
}

/** The request passed to `Claimlock.idempotent`. */
export interface IdempotentRequest extends ClaimRequest {
  /** A shorter retention for the result than for the key, in milliseconds. */
  responseRetention?: number | undefined;
}

/** Stores a reference instead of the result `T`, for example to avoid copying personal data. */
export interface Reference<T, S = unknown> {
  /** Returns the value to store: JSON, such as an order ID, or a {@link StoredResponse}. */
  storeAs(result: T): Promise<S> | S;
  /** Rebuilds the result on replay. */
  restore(stored: S): Promise<T> | T;
}

/** A result that is replayed byte for byte: an HTTP response, or arbitrary bytes with status 0. */
export class StoredResponse {
  /** An HTTP status, or 0. */
  readonly status: number;
  /** Ordered name-value pairs; names may repeat. Values are Latin-1, as in Node.js. */
  readonly headers: ReadonlyArray<readonly [name: string, value: string]>;
  /** The raw body. */
  readonly body: Uint8Array;

  constructor(status: number, body: Bytes = "", headers: Iterable<readonly [name: string, value: string]> = []) {
    this.status = status;
    this.headers = Array.from(headers, ([name, value]) => [name, value] as const);
    this.body = typeof body === "string" ? new TextEncoder().encode(body) : body;
  }

  /** The body as text. */
  text(): string {
    return new TextDecoder().decode(this.body);
  }
}

/** Options for {@link Claim.complete}. */
export interface CompleteOptions extends CallOptions {
  /** How long the key is retained from now, in milliseconds. Default: the claim's retention. */
  retention?: number | undefined;
  /** A shorter retention for the response than for the key, in milliseconds. */
  responseRetention?: number | undefined;
}

/** Per-call options. */
export interface CallOptions {
  /** The timeout in milliseconds, in addition to any wait. Default: the client's `callTimeout`. */
  timeout?: number | undefined;
  /** Cancels the call, leaving its outcome unknown. */
  signal?: AbortSignal | undefined;
}

/**
 * A held claim. It is renewed until it is completed, abandoned or left. Import `@claimlock/client/effects` for `once`,
 * `callOnce` and `reference`.
 */
export interface Claim extends AsyncDisposable {
  /** The key that was claimed. */
  readonly key: string;
  /** The holder's claim token. */
  readonly token: string;
  /** Increases with every grant of the key. The protected resource should reject lower tokens. */
  readonly fencingToken: bigint;
  /** 1 for the first grant of the key. */
  readonly attempt: number;
  /** Whether an earlier holder may have had an effect. */
  readonly takenOver: boolean;
  /** Whether this token already held the claim, because of a retry or token reuse. */
  readonly alreadyHeld: boolean;
  /** The checkpoint saved by an earlier attempt, or empty. */
  readonly checkpoint: Uint8Array;
  /**
   * Aborts with a {@link LeaseLost} when the claim is lost. After `NOT_RENEWED`, completing can still succeed if the
   * claim was not taken over.
   *
   * Also aborts with `RELEASED` just before the claim is abandoned and, within `idempotent`, with the reason of the
   * caller's signal.
   */
  readonly signal: AbortSignal;
  /**
   * Saves up to 64 KiB of progress for a later attempt to resume from.
   *
   * @throws LeaseLost if the claim is no longer held.
   * @throws ClaimlockError if the request fails.
   */
  saveCheckpoint(checkpoint: Bytes, options?: CallOptions): Promise<void>;
  /**
   * Derives an idempotency key for the named downstream call: 64 hex digits, the same on every attempt. It differs
   * between the tenants `""` and `default`, although they share the claim. In new code, use `reference`, from
   * `@claimlock/client/effects`.
   *
   * @throws ClaimlockError of kind `INVALID` unless the client's tenant is configured, even as `""`.
   */
  downstreamKey(name: string): string;
  /**
   * Completes the claim and stores the response, if any, for replay. Credential headers such as `Set-Cookie` are omitted.
   *
   * @throws LeaseLost if the claim is no longer held. Nothing is stored.
   * @throws ClaimlockError if the request fails. The claim is still renewed, and can be completed again, abandoned or
   *   left. Disposing of it or closing the client retries the completion once.
   * @throws the error of a `once` or `callOnce` whose outcome is unknown, after abandoning the claim.
   */
  complete(response?: StoredResponse, options?: CompleteOptions): Promise<void>;
  /**
   * Aborts {@link signal} and abandons the claim. With `none`, the next caller may run the work. With `unknown`, the
   * lease is treated as expired.
   *
   * @throws LeaseLost if the claim is no longer held.
   * @throws ClaimlockError if the request fails. The lease is left to expire.
   */
  abandon(effect: Effect, reason?: string, options?: AbandonOptions): Promise<void>;
  /** Stops renewing and lets the lease expire. Use this when the result could not be stored. */
  leave(): void;
  /**
   * Abandons the claim with effect `unknown`, unless it was completed, abandoned or left. After a failed completion,
   * retries that in the background instead. Never throws.
   */
  [Symbol.asyncDispose](): Promise<void>;
}

/** Options for {@link Claim.abandon}. */
export interface AbandonOptions extends CallOptions {
  /** With effect `none`: keeps fingerprint and checkpoint for the next claim. */
  keepCheckpoint?: boolean | undefined;
}

/** The outcome of `Claimlock.begin`. */
export type Attempt =
  | {
      /** The claim was granted. Run the work, then complete or abandon the claim. */
      readonly outcome: "claimed";
      readonly claim: Claim;
    }
  | {
      /** Another caller holds the claim. HTTP: 409 with Retry-After. */
      readonly outcome: "inFlight";
      /** The suggested retry delay in milliseconds. */
      readonly retryAfter: number;
      /** The holder's remaining lease in milliseconds. */
      readonly leaseLeft: number;
      readonly attempt: number;
      readonly claimedAt: Date | undefined;
      readonly holder: string;
    }
  | {
      /** The claim is already completed. HTTP: the stored response. */
      readonly outcome: "replay";
      /** Undefined if the response has expired or was never stored. */
      readonly response: StoredResponse | undefined;
      readonly completedAt: Date | undefined;
      /** The key's remaining retention in milliseconds. */
      readonly retentionLeft: number;
      readonly attempt: number;
    }
  | {
      /** The key was already used for a different request. HTTP: 422. */
      readonly outcome: "mismatch";
      /** The operation that first used the key. */
      readonly operation: string;
    }
  | {
      /** An earlier attempt has an unknown outcome, which an operator must resolve. HTTP: 409. */
      readonly outcome: "uncertain";
      /** When that attempt's lease expired. */
      readonly since: Date | undefined;
      readonly attempt: number;
      readonly checkpoint: Uint8Array;
      readonly holder: string;
    }
  | {
      /** The supplied token is spent. Does not occur with generated tokens. */
      readonly outcome: "lost";
      readonly loss: LeaseLost;
    };

/** The result of `Claimlock.idempotent`. */
export interface IdempotentResult<T> {
  /** The work's result. A replay differs only in that a response has no credential headers, such as `Set-Cookie`. */
  readonly value: T;
  /** Whether the value was stored by an earlier call. HTTP: `Idempotency-Replayed: true`. */
  readonly replayed: boolean;
}

/** Options for acquiring a lock. */
export interface LockOptions<Renew extends boolean = boolean> extends GrantOptions {
  /** `false` makes the lease fixed: see {@link FixedLock}. It requires `lease`, and excludes `endOnClose`. */
  renew?: Renew | undefined;
  /** The maximum wait in the FIFO queue, in milliseconds. Default: unlimited. */
  wait?: number | undefined;
  /** One `exclusive` holder or many `shared` holders. Default: `exclusive`. */
  mode?: "exclusive" | "shared" | undefined;
  /** Limits the number of `shared` holders, making the lock a semaphore. Default: unlimited. */
  maxHolders?: number | undefined;
  /** The minimum time that the lock stays taken, even if released sooner, in milliseconds. */
  holdAtLeast?: number | undefined;
  /**
   * How long the lock stays unavailable after its lease ends without a release, in milliseconds. Default: 5 s, or 10 s
   * with `endOnClose`, and 0 for a fixed lease. A lock quorum may reduce the default.
   */
  lockDelay?: number | undefined;
  /** Marks a wait that is meant to be long, so that it raises no alert for a stuck holder. A fixed lease implies it. */
  standby?: boolean | undefined;
}

/** Options for `Claimlock.adoptLock`. */
export interface AdoptOptions<Renew extends boolean = boolean> extends CallOptions, Pick<LockOptions, "holder"> {
  /** The lease in milliseconds. Default: the ticket's. */
  lease?: number | undefined;
  /** `true` renews the lock until it is released or left. Default: false, for a {@link FixedLock}. */
  renew?: Renew | undefined;
}

/** Options for acquiring a lock without waiting. */
export type TryLockOptions<Renew extends boolean = boolean> = Omit<LockOptions<Renew>, "wait">;

/**
 * A held lock. Unless its lease is fixed, it is renewed until it is released or left. Import
 * `@claimlock/client/effects` for `fence`.
 */
export interface HeldLock extends AsyncDisposable {
  /** The name as sent to the server: a `utf8-sha256:` hash if it is not ASCII or has over 255 characters. */
  readonly resource: string;
  /** The holder's lock token. */
  readonly token: string;
  /** Increases with every acquisition. The protected resource should reject lower tokens. */
  readonly fencingToken: bigint;
  /** Whether this token already held the lock, because of a retry or token reuse. */
  readonly alreadyHeld: boolean;
  /**
   * Aborts with a {@link LeaseLost} when the server reports a loss, or when the lease expires on the local monotonic
   * clock, measured from when the last successful renewal was sent. Within `withLock`, it also aborts with the reason
   * of the caller's signal.
   */
  readonly signal: AbortSignal;
  /**
   * Releases the lock. `freeIn` is the remaining `holdAtLeast` time in milliseconds.
   *
   * @throws LeaseLost if the lock is no longer held.
   * @throws ClaimlockError if the request fails. The lease is left to expire.
   */
  release(options?: CallOptions): Promise<{ readonly freeIn: number }>;
  /** Stops renewing without releasing. The lock stays taken until its lease and lock delay expire. */
  leave(): void;
  /**
   * Releases the lock, unless it was released, left or lost.
   *
   * @throws LeaseLost if the lock was lost, so the block may not have had exclusive access. The lock delay still
   *   applies.
   */
  [Symbol.asyncDispose](): Promise<void>;
}

/**
 * A lock with a fixed lease, which only {@link renew} extends. It outlives its handle, client and process. Once it is
 * lost, even `release` only throws the loss, so that the lock delay applies.
 */
export interface FixedLock extends HeldLock {
  /**
   * Extends the lease to at least `lease` milliseconds from now (by default, the original lease). Returns the
   * milliseconds left.
   *
   * @throws LeaseLost if the lock is no longer held, or expires during the call.
   * @throws ClaimlockError if the request fails. The lock remains valid until it expires.
   */
  renew(lease?: number, options?: CallOptions): Promise<number>;
  /**
   * Returns a ticket for `Claimlock.adoptLock`, and ends this handle's ownership: releasing it then does nothing. The
   * ticket contains the lock's token, so do not log it.
   *
   * @throws LeaseLost if the lock is no longer held.
   */
  handOver(): string;
}

/**
 * {@link FixedLock} for `renew: false`, and otherwise {@link HeldLock}. Unlike overloads or a plain conditional type,
 * the indexed access accepts a mock or subclass of the client that only provides a `HeldLock`.
 */
export type LockFor<Renew extends boolean> = (true extends Renew ? [HeldLock] : [FixedLock])[0];

/** Like {@link LockFor}, for a lock group. */
export type LockGroupFor<Renew extends boolean> = (true extends Renew ? [HeldLockGroup] : [FixedLockGroup])[0];

/** A member of a lock group. A plain name is locked exclusively. */
export type LockResource = string | ({ resource: string } & Pick<LockOptions, "mode" | "maxHolders">);

/** Options for acquiring a lock group. `wait` is the total for all of its locks. */
export type LockAllOptions<Renew extends boolean = boolean> = Omit<
  LockOptions<Renew>,
  "token" | "holdAtLeast" | "mode" | "maxHolders"
>;

/** Locks held together. Losing one aborts `signal` and leaves the others to expire. */
export interface HeldLockGroup extends AsyncDisposable, Pick<HeldLock, "signal" | "leave"> {
  /** The fencing token of each resource, under its name as the caller gave it. */
  readonly fencingTokens: ReadonlyMap<string, bigint>;
  /** Releases all locks. A lost group releases none and throws its first {@link LeaseLost}. */
  release(options?: CallOptions): Promise<void>;
}

/** A lock group with fixed leases, which start in full when it is delivered. */
export interface FixedLockGroup extends HeldLockGroup {
  /** Renews every lock, like {@link FixedLock.renew}. */
  renew(lease?: number, options?: CallOptions): Promise<void>;
}

/** The exclusive holder of a lock: a routing hint, not permission to act. The fencing token is the term. */
export type Leader = Pick<LockHolder, "holder" | "fencingToken">;

/** The work of one term. It should return when `signal` aborts. The signal also aborts once the work has settled. */
export type LeaderWork<T> = (
  term: Pick<HeldLock, "fencingToken" | "signal" | Extract<keyof HeldLock, "fence">>,
) => Promise<T> | T;

/** Options for `Claimlock.observe`. */
export interface ObserveOptions extends Pick<CallOptions, "signal"> {
  /** Receives errors that do not end the call. Default: emits a process warning. */
  onError?: ((error: unknown) => void) | undefined;
}

/** Options for `Claimlock.lead`. */
export interface LeadOptions extends ObserveOptions, Pick<LockOptions, "holder" | "lockDelay" | "endOnClose"> {
  /** The lease in milliseconds. Default: 15 s. */
  lease?: number | undefined;
  /** How long to keep renewing for cancelled work before leaving the lease to expire, in milliseconds. Default: 30 s. */
  grace?: number | undefined;
}

shareClasses({ StoredResponse });
