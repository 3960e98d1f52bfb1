import { types } from "node:util";
import {
  create,
  type DescMessage,
  type DescMethodUnary,
  type MessageInitShape,
  type MessageShape,
} from "@bufbuild/protobuf";
import type { Context } from "./context.js";
import { Cancelled, LeaseLost, LockHeld } from "./errors.js";
import {
  type AbandonRequestSchema,
  type AbandonResponse,
  type AcquireLockRequestSchema,
  type AcquireLockResponse,
  type ClaimRequestSchema,
  type ClaimResponse,
  type CompleteRequestSchema,
  type CompleteResponse,
  CoordinationService,
  type ReleaseLockRequestSchema,
  type ReleaseLockResponse,
  type RenewClaimRequestSchema,
  type RenewClaimResponse,
  type RenewLockRequestSchema,
  type RenewLockResponse,
} from "./gen/claimlock/v1/coordination_pb.js";
import { begin } from "./idempotency/claim.js";
import { idempotent } from "./idempotency/idempotent.js";
import { KeepAlive } from "./lease/keep-alive.js";
import { Background } from "./lease/pending-grant.js";
import { type AcquiredLock, acquire } from "./lock.js";
import { checked, type Settings, settingsFromEnv } from "./settings.js";
import { Caller } from "./transport/rpc-client.js";
import type {
  Attempt,
  CallOptions,
  Claim,
  ClaimRequest,
  Done,
  HeldLock,
  IdempotentRequest,
  LockOptions,
  Reference,
  TryLockOptions,
} from "./types.js";
import { checkWork, generatorError } from "./util/check-work.js";
import { onAbort } from "./util/signals.js";
import { within } from "./util/time.js";

const service = CoordinationService.method;

/**
 * Asks the service. Connects at its first call; a process needs one, for all that it does: see {@link claimlock}.
 *
 * What every call does: it has a deadline, told to the service too; `UNAVAILABLE`, and a connection that broke, is tried again
 * within that deadline, with the same token, after a jittered pause no shorter than the service asked for; nothing else is tried
 * again.
 */
export class Claimlock implements AsyncDisposable {
  readonly #context: Context;

  /**
   * A client with these settings and the defaults, whatever the environment says.
   *
   * @throws ClaimlockError of kind `INVALID` where no connection can be made from them.
   */
  constructor(settings: Settings = {}) {
    const caller = new Caller(checked(settings));
    this.#context = { caller, keepAlive: new KeepAlive(caller), background: new Background() };
  }

  /**
   * A client with the settings of the environment's `CLAIMLOCK_…` variables; those given here go first.
   *
   * @throws ClaimlockError of kind `INVALID` where no connection can be made from them.
   */
  static fromEnv(settings: Settings = {}): Claimlock {
    return new Claimlock(settingsFromEnv(settings));
  }

  /**
   * Asks for a claim. One that is granted is kept alive until it is completed, abandoned or left.
   *
   * @throws ClaimlockError where it could not be asked for. What may have been granted is given back in the background.
   */
  begin(request: ClaimRequest): Promise<Attempt> {
    return begin(this.#context, request);
  }

  /**
   * Does the work unless it has been done, and remembers its result: a {@link StoredResponse}, a fetch `Response`, or JSON, which may
   * contain Map, Set, bigint, bytes and Error. The first caller also gets a copy made from what is stored, as a replay does. With a
   * {@link Reference} that is stored in its place, and the value made anew of it.
   *
   * A caller that gives up, by its signal, gives the claim up where the work was not started. Work that was started is told by its
   * claim's signal, and waited for.
   *
   * @throws InFlight, Mismatch, Uncertain, ResponseGone where the work was not started here.
   * @throws LeaseLost where the work was done, but somebody else took it over meanwhile (`afterWork`).
   * @throws NotStored where the work was done, but its result could not be stored.
   * @throws ClaimlockError where the claim could not be asked for: the work was not started.
   * @throws whatever the work throws, after the claim was abandoned: with effect none for {@link NoEffect}, else unknown.
   */
  idempotent<T, S = unknown>(
    request: IdempotentRequest,
    work: (claim: Claim) => Promise<T> | T,
    reference?: Reference<T, S>,
  ): Promise<Done<T>> {
    return idempotent(this.#context, request, work, reference);
  }

  /**
   * Asks for a lock once: undefined where others hold it. One that is acquired is kept alive until it is released or left.
   *
   * @throws LeaseLost where the token that was given is spent.
   * @throws ClaimlockError where it could not be asked for. What may have been granted is given back in the background.
   */
  async tryLock(resource: string, options: TryLockOptions = {}): Promise<HeldLock | undefined> {
    const acquired = await acquire(this.#context, resource, { ...options, wait: 0 });
    return acquired instanceof LockHeld ? undefined : acquired;
  }

  /**
   * Waits for a lock, in turn: for as long as `wait` says, or as it takes. A service that is not heard of for `callTimeout` ends the
   * wait.
   *
   * @throws LockHeld where others hold it when the wait is over.
   * @throws LeaseLost where the token that was given is spent.
   * @throws ClaimlockError where it could not be asked for. What may have been granted is given back in the background.
   */
  lock(resource: string, options: LockOptions = {}): Promise<HeldLock> {
    return this.#acquire(resource, options);
  }

  /**
   * Works under a lock, which is waited for as {@link lock} does, kept alive meanwhile and released afterwards. What the work changes should also check
   * {@link HeldLock.fencingToken}.
   *
   * A caller that gives up, by its signal, waits no longer for the lock. Work that was started is told by its lock's signal, and
   * waited for.
   *
   * @throws LockHeld where others hold it when the wait is over: the work was not started.
   * @throws LeaseLost as soon as the lock is lost, though the work may go on until it heeds the signal; or after it, where the loss
   *   was heard of only then.
   * @throws ClaimlockError where it could not be asked for: the work was not started.
   * @throws whatever the work throws.
   */
  async withLock<T>(resource: string, options: LockOptions, work: (lock: HeldLock) => Promise<T> | T): Promise<T> {
    checkWork(work);
    const { signal } = options;
    const lock = await this.#acquire(resource, options);
    if (signal?.aborted) {
      this.#context.background.run(() => lock.release());
      throw new Cancelled(signal.reason, { nothingHappened: true });
    }
    const unlisten = onAbort(signal, () => lock.interrupt(signal?.reason));
    try {
      const working = (async () => work(lock))();
      const done = await unlessLost(lock, working);
      if (lock.loss !== undefined) {
        throw lock.loss;
      }
      if (types.isGeneratorObject(done)) {
        throw generatorError();
      }
      await lock[Symbol.asyncDispose]();
      return done;
    } catch (error) {
      if (lock.loss !== undefined) {
        // Not released: the work may go on, and its lock delay is there for that.
        lock.leave();
        throw lock.loss;
      }
      const released = lock[Symbol.asyncDispose]().catch(() => {});
      if (signal?.aborted) {
        this.#context.background.run(() => released);
      } else {
        await released;
      }
      throw error;
    } finally {
      unlisten();
    }
  }

  /** Claims a key: the bare call. What is granted by it is not kept alive. */
  claim(message: MessageInitShape<typeof ClaimRequestSchema>, options?: CallOptions): Promise<ClaimResponse> {
    return this.#call(service.claim, message, options);
  }

  /** Extends the lease on a claim: the bare call. */
  renewClaim(
    message: MessageInitShape<typeof RenewClaimRequestSchema>,
    options?: CallOptions,
  ): Promise<RenewClaimResponse> {
    return this.#call(service.renewClaim, message, options);
  }

  /** Stores the result of the work: the bare call. */
  complete(message: MessageInitShape<typeof CompleteRequestSchema>, options?: CallOptions): Promise<CompleteResponse> {
    return this.#call(service.complete, message, options);
  }

  /** Gives a claim up: the bare call. */
  abandon(message: MessageInitShape<typeof AbandonRequestSchema>, options?: CallOptions): Promise<AbandonResponse> {
    return this.#call(service.abandon, message, options);
  }

  /** Acquires a lock: the bare call. What is granted by it is not kept alive. */
  acquireLock(
    message: MessageInitShape<typeof AcquireLockRequestSchema>,
    options?: CallOptions,
  ): Promise<AcquireLockResponse> {
    return this.#call(service.acquireLock, message, options);
  }

  /** Extends the lease on a lock: the bare call. */
  renewLock(
    message: MessageInitShape<typeof RenewLockRequestSchema>,
    options?: CallOptions,
  ): Promise<RenewLockResponse> {
    return this.#call(service.renewLock, message, options);
  }

  /** Releases a lock: the bare call. */
  releaseLock(
    message: MessageInitShape<typeof ReleaseLockRequestSchema>,
    options?: CallOptions,
  ): Promise<ReleaseLockResponse> {
    return this.#call(service.releaseLock, message, options);
  }

  /**
   * Waits for what is given back in the background, and for results that are being stored, or could not be and are tried once more;
   * then it ends the connection. What is still held is not kept alive any more, and its signal fires. A process that has nothing more
   * to do ends without it, too.
   *
   * @param options - `timeout`: for how long to wait at most, in milliseconds; as long as it takes unless set.
   */
  async close(options: { timeout?: number } = {}): Promise<void> {
    const { caller, keepAlive, background } = this.#context;
    if (ofThisProcess === this) {
      ofThisProcess = undefined;
    }
    // What does not get through in time is bounded by its lease.
    await within(options.timeout ?? Number.POSITIVE_INFINITY, background.done(), { keepsAlive: false });
    keepAlive.close();
    caller.close();
  }

  /** Closes it. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  async #acquire(resource: string, options: LockOptions): Promise<AcquiredLock> {
    const { wait = Number.POSITIVE_INFINITY } = options;
    const acquired = await acquire(this.#context, resource, { ...options, wait });
    if (acquired instanceof LockHeld) {
      throw acquired;
    }
    return acquired;
  }

  async #call<I extends DescMessage & { field: Record<"tenant", unknown> }, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    message: MessageInitShape<I>,
    options?: CallOptions,
  ): Promise<MessageShape<O>> {
    const { caller } = this.#context;
    const complete = create(method.input, message) as MessageShape<I> & { tenant: string };
    complete.tenant ||= caller.settings.tenant;
    return caller.call(method, complete, options);
  }
}

/** What the work comes to, or the loss of its lock if that is sooner. */
async function unlessLost<T>(lock: AcquiredLock, working: Promise<T>): Promise<T> {
  const { signal } = lock;
  let unlisten: (() => void) | undefined;
  const lost = new Promise<never>((_, reject) => {
    const look = () => {
      if (signal.reason instanceof LeaseLost) {
        reject(signal.reason);
      }
    };
    look();
    unlisten = onAbort(signal, look);
  });
  try {
    return await Promise.race([working, lost]);
  } finally {
    unlisten?.();
  }
}

let ofThisProcess: Claimlock | undefined;

/**
 * The client of this process, with the settings of the environment, made at the first use, and anew after it
 * was closed.
 */
export function claimlock(): Claimlock {
  ofThisProcess ??= Claimlock.fromEnv();
  return ofThisProcess;
}
