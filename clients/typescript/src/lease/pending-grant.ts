import type { Duration } from "@bufbuild/protobuf/wkt";
import { ClaimlockError } from "../errors.js";
import { copyError } from "../transport/rpc-client.js";
import { detached } from "../transport/trace.js";
import type { Signal } from "../util/signals.js";
import { fromWire, now, sleep, toWire } from "../util/time.js";

/** The server's default lease, in milliseconds. */
export const DEFAULT_LEASE = 30_000;
/**
 * The server's limits on the wait of one call. A longer wait takes several calls, and a lock waiter loses its queue
 * position between them.
 */
const MAX_CLAIM_WAIT = 60_000;
const MAX_LOCK_WAIT = 3_600_000;
/** Polling also stops when less than this is left of the wait. */
const MIN_POLL_INTERVAL = 10;

/** Spreads the caller's total wait over successive calls. */
export class WaitBudget {
  /** Undefined if the caller does not wait. */
  readonly end: number | undefined;
  readonly #maxPerCall: number;
  /** The send time and wait of the previous call. */
  #last: { sent: number; wait: number } | undefined;

  private constructor(wait: number, maxPerCall: number) {
    if (wait !== Number.POSITIVE_INFINITY) {
      toWire(wait, "wait");
    }
    this.end = wait > 0 ? now() + wait : undefined;
    this.#maxPerCall = maxPerCall;
  }

  static forClaim(wait = 0): WaitBudget {
    return new WaitBudget(wait, MAX_CLAIM_WAIT);
  }

  static forLock(wait = 0): WaitBudget {
    return new WaitBudget(wait, MAX_LOCK_WAIT);
  }

  get #left(): number {
    return this.end === undefined ? 0 : Math.max(0, this.end - now());
  }

  get isExhausted(): boolean {
    return this.#left < MIN_POLL_INTERVAL;
  }

  /**
   * The wait for the call about to be sent. The first call does not wait, so it reports the current state immediately.
   */
  nextWait(): Duration | undefined {
    const wait = this.#last === undefined ? 0 : Math.min(this.#left, this.#maxPerCall);
    this.#last = { sent: now(), wait };
    return wait === 0 ? undefined : toWire(wait, "wait");
  }

  /** Sleeps for `retryAfter`, but only if the previous call returned before half of its wait had elapsed. */
  async pause(retryAfter: Duration | undefined, signal: Signal | undefined): Promise<void> {
    const waited = this.#last !== undefined && now() - this.#last.sent >= this.#last.wait / 2;
    if (!waited) {
      await sleep(Math.min(Math.max(fromWire(retryAfter), MIN_POLL_INTERVAL), this.#left), signal);
    }
  }
}

/** Tracks the rollbacks and completions that `close()` waits for. */
export class BackgroundTasks {
  readonly #running = new Set<Promise<void>>();
  readonly #deferred = new Set<() => Promise<unknown>>();

  /** Starts a task and ignores its errors: if it fails, the lease eventually expires. */
  run(work: () => Promise<unknown>): void {
    const done = () => void this.#running.delete(running);
    const running: Promise<void> = detached(work).then(done, done);
    this.#running.add(running);
  }

  /** Schedules a task to run when the client closes. */
  defer(work: () => Promise<unknown>): void {
    this.#deferred.add(work);
  }

  cancelDeferred(work: () => Promise<unknown>): void {
    this.#deferred.delete(work);
  }

  /** Runs the deferred tasks and waits for all tasks to finish. */
  async drain(): Promise<void> {
    while (this.#running.size + this.#deferred.size > 0) {
      // Running tasks may cancel deferred ones.
      await Promise.all(this.#running);
      for (const work of this.#deferred) {
        this.#deferred.delete(work);
        this.run(work);
      }
    }
  }
}

/**
 * Whether over a third of the lease may have elapsed before the grant arrived. If so, the request is resent with the
 * same token, which returns the remaining lease immediately.
 */
export function isStale(sent: number, waited: number, leaseLeft: number): boolean {
  return now() - sent - waited > leaseLeft / 3;
}

/** Awaits a call. If an earlier call returned a grant, clears `nothingHappened` on any error. */
export function afterGrant<T>(grant: object | undefined, call: Promise<T>): Promise<T> {
  if (grant === undefined) {
    return call;
  }
  return call.catch((error: unknown) => {
    const isWrong = error instanceof ClaimlockError && error.nothingHappened;
    throw isWrong ? copyError(error, { nothingHappened: false }) : error;
  });
}

/**
 * Requests a grant, and rolls it back in the background if the outcome is unknown. A caller-supplied token is never
 * rolled back, because it may belong to work that is still running.
 */
export function requestWithRollback<T>(
  background: BackgroundTasks,
  isTokenOurs: boolean,
  request: () => Promise<T>,
  rollBack: () => Promise<unknown>,
): Promise<T> {
  return request().catch((error: unknown) => {
    const nothingHappened = error instanceof ClaimlockError && error.nothingHappened;
    if (isTokenOurs && !nothingHappened) {
      background.run(rollBack);
    }
    throw error;
  });
}
