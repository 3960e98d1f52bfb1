import { AsyncResource } from "node:async_hooks";
import { type ClaimlockError, LeaseLost } from "../errors.js";
import { CompletedByHolder } from "../transport/failure.js";
import { detached, traceLoss } from "../transport/trace.js";
import { Cancellation } from "../util/signals.js";
import { DeadlineTimer, now, type TimerOptions } from "../util/time.js";

const MIN_RENEWAL_INTERVAL = 5;
/** The latest time for the first renewal. It attaches the lease to the stream, which reports a loss immediately. */
const FIRST_RENEWAL = 1000;

/** The async contexts of fixed leases, by their handles. */
const tiedContexts = new WeakMap<object, AsyncResource>();

/** The result of a renewal. */
export type Renewal = { readonly leaseLeft: number } | LeaseLost;

export interface LeaseTerms {
  /** Used in messages, such as `the lock "nightly"`. */
  readonly label: string;
  readonly fencingToken: bigint;
  readonly lease: number;
  /** The earliest possible expiry, on the monotonic clock. */
  readonly expiresAt: number;
  /** True for a claim, which can be renewed after expiry unless it was taken over. False for a lock. */
  readonly renewableAfterExpiry: boolean;
  /** Set for `endOnClose`, which takes effect only once the lease is attached to the stream. */
  readonly renewImmediately: boolean;
}

/** Sends one renewal, with `limit` as the deadline. */
export type Renew = (limit: number, stopped: AbortSignal) => Promise<Renewal | ClaimlockError>;

/** Renews a lease every third of its duration until stopped, and signals its loss. A fixed lease has no `renew`. */
export class LeaseRenewer {
  /** Aborts when the lease is lost for good, or this process ends it. */
  readonly stopped = new Cancellation();
  readonly #terms: LeaseTerms;
  readonly #renew: Renew | undefined;
  #controller: AbortController | undefined;
  readonly #timer: DeadlineTimer;
  readonly #timerOptions: TimerOptions;
  #expiresAt: number;
  #next: number;
  #renewing: AbortController | undefined;
  /** Set while the lease is considered lost. A claim can recover. */
  #loss: LeaseLost | undefined;
  /** The loss, if it was an expiry on the local clock. */
  #expiry: LeaseLost | undefined;
  /** When the stream of an `endOnClose` lease broke. Cleared by a later renewal. */
  #disconnectedAt: number | undefined;
  /** The async context of the call that was granted the lease. A loss is usually found outside it. */
  #context: AsyncResource | WeakRef<AsyncResource> = new AsyncResource("claimlock.lease");
  /** Set once a loss is recorded, or the server confirms that this process has ended the lease. */
  isAccountedFor = false;
  /** Set while a completion may have succeeded, which a renewal can report before the completion's own response. */
  isCompleting = false;

  constructor(terms: LeaseTerms, renew?: Renew) {
    this.#terms = terms;
    this.#renew = renew;
    this.#expiresAt = terms.expiresAt;
    this.#next = now() + (terms.renewImmediately ? 0 : Math.min(this.#interval(), FIRST_RENEWAL));
    // A renewed lease keeps the process alive. A fixed one outlives it.
    this.#timerOptions = { keepsAlive: renew !== undefined };
    this.#timer = new DeadlineTimer(this.#timerOptions, () => this.#tick());
    if (renew === undefined) {
      // A timer retains the async context in which it is set.
      detached(() => this.#tick());
    } else {
      this.#tick();
    }
  }

  get #holder(): AsyncResource {
    return this.#context instanceof WeakRef
      ? (this.#context.deref() ?? new AsyncResource("claimlock.lease"))
      : this.#context;
  }

  /** Retains the holder's async context only while `handle` is reachable. A throttle's lease outlives its request. */
  tieContextTo(handle: object): void {
    const holder = this.#holder;
    tiedContexts.set(handle, holder);
    this.#context = new WeakRef(holder);
  }

  /** Created on first use, because most short leases never need it. */
  get #lost(): AbortController {
    if (this.#controller === undefined) {
      this.#controller = new AbortController();
      checkOnRead(this.#controller.signal, () => this.checkExpiry());
    }
    return this.#controller;
  }

  /** Aborts when the lease is lost. Reading it checks for expiry, because a blocked event loop delays timers. */
  get signal(): AbortSignal {
    this.checkExpiry();
    return this.#lost.signal;
  }

  /** Set while the lease is considered lost. */
  get loss(): LeaseLost | undefined {
    this.checkExpiry();
    return this.#loss;
  }

  /** The requested duration in milliseconds. */
  get lease(): number {
    return this.#terms.lease;
  }

  /** The milliseconds until the local expiry. */
  get timeLeft(): number {
    return Math.max(0, this.#expiresAt - now());
  }

  /** Like {@link loss}, but also covers a lease that this process has ended. */
  whyNotHeld(): LeaseLost | undefined {
    if (this.loss === undefined && this.stopped.aborted) {
      return new LeaseLost("RELEASED", `${this.#terms.label} is no longer held by this process`);
    }
    this.recordExpiry();
    return this.#loss;
  }

  throwIfNotHeld(): void {
    const loss = this.whyNotHeld();
    if (loss !== undefined) {
      throw loss;
    }
  }

  /** Keeps the process alive until the lease ends, even if it is fixed. */
  keepProcessAlive(): void {
    if (!this.#timerOptions.keepsAlive) {
      this.#timerOptions.keepsAlive = true;
      this.#tick();
    }
  }

  /** Applies a renewal that the application sent. */
  apply(sent: number, renewal: Renewal): void {
    if (renewal instanceof LeaseLost) {
      this.checkExpiry();
      this.lose(renewal, new AsyncResource("claimlock.renew"));
    } else if (this.#disconnectedAt === undefined) {
      // After a disconnect, only a renewal on a new stream saves an `endOnClose` lease.
      this.#extend(sent, renewal.leaseLeft);
    }
  }

  /** Aborts the signal but keeps renewing. */
  interrupt(reason: unknown): void {
    this.#lost.abort(reason);
  }

  /** Stops renewals and loss notifications. */
  stop(): void {
    this.stopped.abort();
    this.#timer.clear();
    this.#renewing?.abort();
  }

  /** Runs abort listeners in `scope`, and only then records the loss, so that a slow tracer cannot delay them. */
  lose(loss: LeaseLost, scope = this.#holder): void {
    if (!this.stopped.aborted) {
      scope.runInAsyncScope(() => this.giveUp(loss));
      this.record(loss);
    }
  }

  /** Records the first loss in the holder's trace. Returns its argument. */
  record(loss: LeaseLost): LeaseLost {
    const isOwn = loss instanceof CompletedByHolder || (this.isCompleting && loss.reason === "COMPLETED");
    if (!this.isAccountedFor && !isOwn) {
      this.isAccountedFor = true;
      this.#holder.runInAsyncScope(() => traceLoss(loss.reason, this.#terms.fencingToken));
    }
    return loss;
  }

  /** Like {@link lose}, but records nothing and stays in the caller's async context, as when this process ends the lease. */
  giveUp(loss: LeaseLost): void {
    if (!this.stopped.aborted) {
      this.#loss = loss;
      this.stop();
      if (!(loss instanceof CompletedByHolder)) {
        this.#lost.abort(loss);
      }
    }
  }

  renewNow(): void {
    this.#next = now();
    this.#tick();
  }

  /** Limits the lease to `validFor` more milliseconds, because it may have ended with its stream. */
  markDisconnected(validFor: number): void {
    this.#disconnectedAt = now();
    this.#expiresAt = Math.min(this.#expiresAt, this.#disconnectedAt + validFor);
    this.#tick();
  }

  checkExpiry(): void {
    if (this.stopped.aborted || this.#loss !== undefined || now() < this.#expiresAt) {
      return;
    }
    const { label } = this.#terms;
    const why = this.#disconnectedAt === undefined ? "lease expired because no renewal succeeded" : "connection broken";
    this.#loss = new LeaseLost("NOT_RENEWED", `${label} was lost: ${why}; stop the work or use the fencing token`);
    if (this.#terms.renewableAfterExpiry) {
      this.#next = now();
    } else {
      this.stop();
    }
    this.#holder.runInAsyncScope(() => this.#lost.abort(this.#loss));
    this.#expiry = this.#loss;
    if (this.#timerOptions.keepsAlive) {
      this.recordExpiry();
    }
  }

  /** A fixed lease is meant to expire, so that counts as a loss only during its work, or if it is used afterwards. */
  recordExpiry(): void {
    if (this.#expiry !== undefined) {
      this.record(this.#expiry);
    }
  }

  #interval(): number {
    return Math.max(this.#terms.lease / 3, MIN_RENEWAL_INTERVAL);
  }

  #tick(): void {
    this.checkExpiry();
    if (this.stopped.aborted) {
      return;
    }
    if (this.#renew !== undefined && this.#renewing === undefined && now() >= this.#next) {
      void this.#runRenewal(this.#renew);
    }
    this.#timer.set(
      Math.min(
        this.#renew !== undefined && this.#renewing === undefined ? this.#next : Infinity,
        this.#loss === undefined ? this.#expiresAt : Infinity,
      ),
    );
  }

  async #runRenewal(renew: Renew): Promise<void> {
    const sent = now();
    // Only a claim is renewed after expiry. It gets a full lease as its timeout.
    const limit = this.#expiresAt > sent ? this.#expiresAt : sent + this.#terms.lease;
    this.#next = sent + this.#interval();
    this.#renewing = new AbortController();
    const { signal } = this.#renewing;
    const result = await detached(() => renew(limit, signal)).catch((error: ClaimlockError) => error);
    this.#renewing?.abort("the fallback is no longer needed");
    this.#renewing = undefined;
    if (this.stopped.aborted) {
      return;
    }
    if (result instanceof LeaseLost) {
      this.lose(result);
    } else if ("leaseLeft" in result) {
      this.#extend(sent, result.leaseLeft);
    }
    this.#tick();
  }

  #extend(sent: number, leaseLeft: number): void {
    // A renewal sent before the disconnect does not prove that the lease survived it.
    if (this.#disconnectedAt !== undefined && sent <= this.#disconnectedAt) {
      return;
    }
    this.#disconnectedAt = undefined;
    // A late response must not revive an expired lock.
    this.checkExpiry();
    this.#expiresAt = Math.max(this.#expiresAt, sent + leaseLeft);
    if (this.#terms.renewableAfterExpiry && now() < this.#expiresAt) {
      this.#loss = undefined;
    }
  }
}

/** Runs `check` before each read of the signal's state, even through a saved reference. */
export function checkOnRead(signal: AbortSignal, check: () => void): void {
  const prototype = Object.getPrototypeOf(signal) as AbortSignal;
  const accessor = (name: "aborted" | "reason") => ({
    configurable: true,
    get: () => {
      check();
      return Reflect.get(prototype, name, signal);
    },
  });
  Object.defineProperties(signal, {
    aborted: accessor("aborted"),
    reason: accessor("reason"),
    throwIfAborted: {
      configurable: true,
      value: () => {
        check();
        prototype.throwIfAborted.call(signal);
      },
    },
  });
}
