import { inspect } from "node:util";
import type { LeaseLost } from "./errors.js";
import { invalid } from "./util/invalid-argument.js";

/** Bytes; text stands for its UTF-8. */
export type Bytes = Uint8Array | string;

/** What becomes of a claim whose holder fell silent: the next one gets the work, or is told that it is uncertain. */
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

/** Whether the work of an abandoned claim may have changed anything. */
export type Effect = "none" | "unknown";

/** What asking for a claim or a lock has in common. */
export interface AskOptions {
  /**
   * The token of this execution, 16 to 64 of `[A-Za-z0-9_-]`; a random one unless it is given. Whoever asks with the same one has
   * the same grant: it is for one execution alone. What was granted to it unheard is not given back, and is there to be asked
   * for again.
   */
  token?: string | undefined;
  /** Who is asking, for people to read: a host, a pod. At most 255 bytes. */
  holder?: string | undefined;
  /** How long it stands if this process falls silent, in milliseconds; renewed at each third of it. 30 s unless set. */
  lease?: number | undefined;
  /** How long to wait for it, in milliseconds; 0 unless set. */
  wait?: number | undefined;
  /**
   * Whether the lease ends with the connection to the service, so that others need not wait for its end where this process is
   * killed. It may also end where the connection breaks under a process that goes on, which is told as a loss. Off unless set.
   */
  endOnClose?: boolean | undefined;
  /** How long each call may take, beside what it waits, in milliseconds; the client's `callTimeout` unless set. */
  timeout?: number | undefined;
  /** Gives up asking. What may have been granted meanwhile is given back in the background. */
  signal?: AbortSignal | undefined;
}

/** A request that is to be done once. */
export interface ClaimRequest extends AskOptions {
  /** The idempotency key, 1 to 255 printable ASCII characters. */
  key: string;
  /** Whose key it is: keys of different scopes never meet. At most 255 printable ASCII characters. */
  scope?: string | undefined;
  /** What the key is used for, such as `POST /v1/charges`; the same key on another operation is a mismatch. At most 255 bytes. */
  operation?: string | undefined;
  /** The request content: JSON, which may contain Map, Set, bigint, bytes, Blob and FormData. Key order is ignored. */
  json?: unknown;
  /** The same as JSON text, where that is at hand. */
  jsonBody?: Bytes | undefined;
  /** What was asked for, as any bytes. */
  body?: Bytes | undefined;
  /** A digest of what was asked for, 1 to 64 bytes. */
  fingerprint?: Uint8Array | undefined;
  /** How long the key is remembered, in milliseconds; 24 h unless set. */
  retention?: number | undefined;
  /** What becomes of the claim if its lease ends before it is completed; `takeOver` unless set. */
  onLeaseOver?: LeaseOverPolicyName | undefined;
}

/** The same, with how its result is kept. */
export interface IdempotentRequest extends ClaimRequest {
  /** How long the result itself is kept, in milliseconds, where that is less than the key. */
  responseRetention?: number | undefined;
}

/** What is stored in place of a result `T`, so that data which others own, or may not be kept, is not copied. */
export interface Reference<T, S = unknown> {
  /** What is stored: any value that JSON has a form for, such as the number of an order, or a {@link StoredResponse}. */
  storeAs(result: T): Promise<S> | S;
  /** Makes the result anew of what was stored, where it is replayed. */
  restore(stored: S): Promise<T> | T;
}

/** A result worth replaying to the letter: an HTTP response, or any bytes with status 0. */
export class StoredResponse {
  /** An HTTP status, or 0. */
  readonly status: number;
  /** Name and value, in order; a name may come more than once. Values are as Node has them: a character for each byte. */
  readonly headers: ReadonlyArray<readonly [name: string, value: string]>;
  /** Any bytes. */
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

/** How a claim is completed. */
export interface CompleteOptions extends CallOptions {
  /** How long the key is remembered from now, in milliseconds; the claim's retention unless set. */
  retention?: number | undefined;
  /** How long the response itself is kept, in milliseconds, where that is less than the key. */
  responseRetention?: number | undefined;
}

/** How one call is made. */
export interface CallOptions {
  /** How long it may take, beside what it waits, in milliseconds; the client's `callTimeout` unless set. */
  timeout?: number | undefined;
  /** Gives the call up. What became of it is unknown then. */
  signal?: AbortSignal | undefined;
}

/** A claim that is held, and kept alive until it is completed, abandoned or left. */
export interface Claim extends AsyncDisposable {
  /** The key that was claimed. */
  readonly key: string;
  /** The token that holds it. */
  readonly token: string;
  /** Higher than that of every earlier grant of the key. Hand it to what the work changes, which refuses a smaller one. */
  readonly fencingToken: bigint;
  /** 1 for the first grant of the key. */
  readonly attempt: number;
  /** Whether an earlier holder may have had an effect. */
  readonly takenOver: boolean;
  /** Whether its token held it already: a call was repeated, or somebody else uses the same token. */
  readonly alreadyHeld: boolean;
  /** What an earlier attempt saved; empty if nothing. */
  readonly checkpoint: Uint8Array;
  /**
   * Fires when the claim is lost, with a {@link LeaseLost} as its reason; in work of `idempotent` also when the caller's signal
   * does, with that one's reason. After a loss of reason `NOT_RENEWED` the claim may come back, if nobody took it meanwhile;
   * completing it tells. It fires also when the claim is abandoned, by whomever here, before anybody else can have it: with reason
   * `RELEASED`, for parts of the work that still go on.
   */
  readonly signal: AbortSignal;
  /**
   * Saves how far the work has come, for the next attempt should this one fall silent. At most 64 KiB.
   *
   * @throws LeaseLost where the claim is no longer held.
   * @throws ClaimlockError where it could not be saved.
   */
  saveCheckpoint(checkpoint: Bytes, options?: CallOptions): Promise<void>;
  /** A key that is the same for all attempts, to hand to a payment provider; one for each name. 64 hexadecimal digits. */
  downstreamKey(name: string): string;
  /**
   * Stores the result of the work, to be replayed to every later claim of the key; none stores that it is done.
   *
   * @throws LeaseLost where the claim is no longer held: nothing was stored.
   * @throws ClaimlockError where it could not be stored: the claim is still held and kept alive, and can be completed again,
   *   abandoned or left. At the end of its block, or of its client, this result is tried once more.
   */
  complete(response?: StoredResponse, options?: CompleteOptions): Promise<void>;
  /**
   * Gives the claim up, after its {@link signal} has fired. With `none` the next one may do the work; with `unknown` it is as if the
   * lease had ended now.
   *
   * @throws LeaseLost where the claim was not held any more.
   * @throws ClaimlockError where it could not be given up: its lease bounds it then.
   */
  abandon(effect: Effect, reason?: string, options?: AbandonOptions): Promise<void>;
  /** Lets go of the claim without a word: it stands until its lease ends. For work whose result could not be stored. */
  leave(): void;
  /**
   * Abandons it with an unknown effect, unless it was completed, abandoned or left. Where its result is there, and only could not be
   * stored, that is tried once more in the background. Does not throw.
   */
  [Symbol.asyncDispose](): Promise<void>;
}

/** How a claim is abandoned. */
export interface AbandonOptions extends CallOptions {
  /** With effect `none`: keeps fingerprint and checkpoint for the next claim. */
  keepCheckpoint?: boolean | undefined;
}

/** What asking for a claim came to. */
export type Attempt =
  | {
      /** It is this caller's to do: do it, then complete or abandon the claim. */
      readonly outcome: "claimed";
      readonly claim: Claim;
    }
  | {
      /** Somebody else does it. HTTP: 409 with Retry-After. */
      readonly outcome: "inFlight";
      /** When to ask again, in milliseconds. */
      readonly retryAfter: number;
      /** What is left of that holder's lease, in milliseconds. */
      readonly leaseLeft: number;
      readonly attempt: number;
      readonly claimedAt: Date | undefined;
      readonly holder: string;
    }
  | {
      /** It is done. HTTP: the stored response. */
      readonly outcome: "replay";
      /** Undefined where none was stored, or where it was kept for less time than the key and is gone. */
      readonly response: StoredResponse | undefined;
      readonly completedAt: Date | undefined;
      /** How long the key is still remembered, in milliseconds. */
      readonly retentionLeft: number;
      readonly attempt: number;
    }
  | {
      /** The key was used for another request. HTTP: 422. */
      readonly outcome: "mismatch";
      /** What it was first used for. */
      readonly operation: string;
    }
  | {
      /** Somebody fell silent who may have done it: an operator decides. HTTP: 409. */
      readonly outcome: "uncertain";
      /** When that holder's lease ended. */
      readonly since: Date | undefined;
      readonly attempt: number;
      readonly checkpoint: Uint8Array;
      readonly holder: string;
    }
  | {
      /** The token that was given is spent. Never with one that is made here. */
      readonly outcome: "lost";
      readonly loss: LeaseLost;
    };

/** Work that is done. */
export interface Done<T> {
  /** Its result: the same for whoever did the work and for whoever it is replayed to. */
  readonly value: T;
  /** Whether an earlier call did it. HTTP: `Idempotency-Replayed: true`. */
  readonly replayed: boolean;
}

/** How a lock is asked for. */
export interface LockOptions extends AskOptions {
  /** How long to wait for it in turn, in milliseconds; as long as it takes unless set. */
  wait?: number | undefined;
  /** How it is held: by one `exclusive` holder, or by many `shared` ones; `exclusive` unless set. */
  mode?: "exclusive" | "shared" | undefined;
  /** With `shared`: how many may hold it at once, which makes it a semaphore; no limit unless set. */
  maxHolders?: number | undefined;
  /** How long it stays taken at least, in milliseconds, even if released sooner. */
  holdAtLeast?: number | undefined;
  /** How much longer nobody gets it if its lease ends without a release, in milliseconds. */
  lockDelay?: number | undefined;
}

/** How a lock is asked for at once. */
export type TryLockOptions = Omit<LockOptions, "wait">;

/** A lock that is held, and kept alive until it is released or left. */
export interface HeldLock extends AsyncDisposable {
  /** What is locked. */
  readonly resource: string;
  /** The token that holds it. */
  readonly token: string;
  /**
   * Higher than that of every earlier acquisition of the resource. Hand it to whatever the lock protects, and have that refuse a
   * smaller one.
   */
  readonly fencingToken: bigint;
  /** Whether its token held it already: a call was repeated, or somebody else uses the same token. */
  readonly alreadyHeld: boolean;
  /**
   * Fires when the lock is lost: by the service's word, or when its lease has ended on this process's monotonic clock, counted
   * from when its last renewal was sent. Its reason is a {@link LeaseLost}. In work of `withLock` it fires also when the caller's
   * signal does, with that one's reason.
   */
  readonly signal: AbortSignal;
  /**
   * Releases it. Says for how many milliseconds it stays taken because of `holdAtLeast`.
   *
   * @throws LeaseLost where it was not held any more.
   * @throws ClaimlockError where it could not be released: the lease bounds it then.
   */
  release(options?: CallOptions): Promise<{ readonly freeIn: number }>;
  /** Lets go of the lock without a word: it stands until its lease and its lock delay end. */
  leave(): void;
  /**
   * Releases it, unless it was released, left or lost.
   *
   * @throws LeaseLost where it was lost before: the block's work may not have been alone. Its lock delay is left standing.
   */
  [Symbol.asyncDispose](): Promise<void>;
}
