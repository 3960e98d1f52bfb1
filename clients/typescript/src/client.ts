import { types } from "node:util";
import {
  create,
  type DescMessage,
  type DescMethodUnary,
  type MessageInitShape,
  type MessageShape,
} from "@bufbuild/protobuf";
import type { Context } from "./context.js";
import { LateWrites } from "./effects/late-writes.js";
import { lead, observe, watch } from "./election.js";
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
import { BackgroundTasks } from "./lease/pending-grant.js";
import { type AcquiredLock, acquire, adopt } from "./lock.js";
import { acquireAll, type LockGroup } from "./lock-group.js";
import { resolveSettings, type Settings, settingsFromEnv } from "./settings.js";
import { RpcClient } from "./transport/rpc-client.js";
import { checkLockOptions } from "./transport/wire.js";
import type {
  AdoptOptions,
  Attempt,
  CallOptions,
  Claim,
  ClaimRequest,
  IdempotentRequest,
  IdempotentResult,
  Leader,
  LeaderWork,
  LeadOptions,
  LockAllOptions,
  LockFor,
  LockGroupFor,
  LockOptions,
  LockResource,
  ObserveOptions,
  Reference,
  TryLockOptions,
} from "./types.js";
import { CALL_OPTIONS, checkOptions } from "./util/check-options.js";
import { checkWork, generatorError } from "./util/check-work.js";
import { Cancellation, onAbort } from "./util/signals.js";
import { now, withTimeout } from "./util/time.js";

/** How long `close` may take to stop work or to detach its lease. */
const STOP_TIMEOUT = 2_000;

const service = CoordinationService.method;

/**
 * A Claimlock client. It connects on first use, and one per process is enough: see {@link claimlock}.
 *
 * Every call has a deadline. Connection and proxy failures, timed-out attempts, `UNAVAILABLE` and quota errors with a
 * retry delay are retried until the deadline, with the same token and jittered backoff.
 */
export class Claimlock implements AsyncDisposable {
  readonly #context: Context;

  /**
   * Creates a client from `settings`. Of the environment variables, only `CLAIMLOCK_INSECURE` applies.
   *
   * @throws ClaimlockError of kind `INVALID` if the settings are invalid, or omit `tenant` while `CLAIMLOCK_TENANT` is set.
   */
  constructor(settings: Settings = {}) {
    const rpc = new RpcClient(resolveSettings(settings));
    const closing = new Cancellation();
    const background = new BackgroundTasks();
    const lateWrites = new LateWrites(background, closing, rpc.settings.callTimeout);
    this.#context = { rpc, keepAlive: new KeepAlive(rpc), background, closing, closed: new Cancellation(), lateWrites };
  }

  /**
   * Creates a client from the `CLAIMLOCK_*` environment variables, overridden by `settings`.
   *
   * @throws ClaimlockError of kind `INVALID` if the settings are invalid.
   */
  static fromEnv(settings: Settings = {}): Claimlock {
    return new Claimlock(settingsFromEnv(settings));
  }

  /**
   * Claims a key. A granted claim is renewed until it is completed, abandoned or left.
   *
   * @throws ClaimlockError if the request fails. An undelivered grant is rolled back in the background.
   */
  begin(request: ClaimRequest): Promise<Attempt> {
    return begin(this.#context, request);
  }

  /**
   * Runs `work` and stores its result, or replays the result already stored for the key.
   *
   * The result can be a {@link StoredResponse}, a fetch `Response`, or JSON, which may contain Map, Set, bigint, bytes
   * and Error. The first caller receives the same decoded copy as a replay, plus a response's credential headers, such as
   * `Set-Cookie`, which are never stored. Pass a {@link Reference} to store an ID instead.
   *
   * Aborting the request's signal before the work starts abandons the claim. After that, it aborts the claim's signal,
   * and the call waits for the work.
   *
   * @throws InFlight, Mismatch, Uncertain or ResponseGone without starting the work.
   * @throws LeaseLost with `afterWork` if the work finished after the claim was lost.
   * @throws the error of a `once` or `callOnce` whose outcome is unknown, even if the work caught it.
   * @throws NotStored if the work finished but its result could not be stored.
   * @throws ClaimlockError if the claim request fails. The work is not started.
   * @throws any error from the work, after abandoning the claim with effect `none` for {@link NoEffect} and `unknown`
   *   otherwise.
   */
  idempotent<T, S = unknown>(
    request: IdempotentRequest,
    work: (claim: Claim) => Promise<T> | T,
    reference?: Reference<T, S>,
  ): Promise<IdempotentResult<T>> {
    return idempotent(this.#context, request, work, reference);
  }

  /**
   * Acquires a lock without waiting, or returns undefined if it is held. The lock is renewed until it is released or
   * left, unless `renew` is false.
   *
   * @throws LeaseLost if the supplied token is spent.
   * @throws ClaimlockError if the request fails. An undelivered grant is rolled back in the background.
   */
  async tryLock<Renew extends boolean = boolean>(
    resource: string,
    options: TryLockOptions<Renew> = {},
  ): Promise<LockFor<Renew> | undefined> {
    checkLockOptions(options);
    const acquired = await acquire(this.#context, resource, { ...options, wait: 0 });
    return acquired instanceof LockHeld ? undefined : acquired;
  }

  /**
   * Acquires a lock, waiting in FIFO order for up to `wait` (by default, indefinitely). Fails if the server is
   * unreachable for `callTimeout`, unless the wait was well under way or a server or proxy has reported an outage.
   *
   * @throws LockHeld if the wait times out.
   * @throws LeaseLost if the supplied token is spent.
   * @throws ClaimlockError if the request fails. An undelivered grant is rolled back in the background.
   */
  lock<Renew extends boolean = boolean>(resource: string, options: LockOptions<Renew> = {}): Promise<LockFor<Renew>> {
    return this.#acquire(resource, options);
  }

  /**
   * Takes over the lock of a ticket from {@link FixedLock.handOver}, with a new token and a higher fencing token. Its
   * lease is fixed, unless `renew` is true.
   *
   * @throws LeaseLost if the ticket no longer holds the lock, with the reason `ADOPTED` if another caller was first.
   * @throws ClaimlockError if the ticket is malformed or the request fails. An undelivered transfer is rolled back in
   *   the background, so that the ticket can be adopted again.
   */
  adoptLock<Renew extends boolean = false>(ticket: string, options: AdoptOptions<Renew> = {}): Promise<LockFor<Renew>> {
    return adopt(this.#context, ticket, options);
  }

  /**
   * Acquires a lock like {@link lock}, runs `work`, and releases the lock. The protected resource should check
   * {@link HeldLock.fencingToken}.
   *
   * Aborting `options.signal` cancels the wait. Once the work has started, it aborts the lock's signal, and the call
   * waits for the work.
   *
   * @throws LockHeld if the wait times out. The work is not started.
   * @throws LeaseLost as soon as a loss is detected. The work may have finished or may still be running.
   * @throws ClaimlockError if the request fails. The work is not started.
   * @throws any error from the work.
   */
  async withLock<T, Renew extends boolean = boolean>(
    resource: string,
    options: LockOptions<Renew>,
    work: (lock: LockFor<Renew>) => Promise<T> | T,
  ): Promise<T> {
    checkWork(work);
    const lock = await this.#acquire(resource, options);
    return this.#runLocked(lock, options, () => work(lock));
  }

  /** Acquires up to 1,000 locks like {@link lock}, in an order that cannot deadlock. On failure, releases all of them. */
  lockAll<Renew extends boolean = boolean>(
    resources: readonly LockResource[],
    options: LockAllOptions<Renew> = {},
  ): Promise<LockGroupFor<Renew>> {
    return acquireAll(this.#context, resources, options);
  }

  /** Acquires locks like {@link lockAll}, and runs `work` like {@link withLock}. */
  async withLockAll<T, Renew extends boolean = boolean>(
    resources: readonly LockResource[],
    options: LockAllOptions<Renew>,
    work: (group: LockGroupFor<Renew>) => Promise<T> | T,
  ): Promise<T> {
    checkWork(work);
    const group = await acquireAll(this.#context, resources, options);
    return this.#runLocked(group, options, () => work(group));
  }

  /**
   * Runs `work` as the leader and returns its result. Campaigns again if the work fails or the lease is lost.
   *
   * @throws Cancelled if `options.signal` aborts, once the work has returned.
   * @throws ClaimlockError of kind `INVALID` (including a closed client), `UNAUTHENTICATED` or `FORBIDDEN`.
   */
  lead<T>(name: string, work: LeaderWork<T>, options: LeadOptions = {}): Promise<T> {
    return lead(this.#context, name, work, options);
  }

  /** Returns the current leader, or null if there is none. */
  async leader(name: string, options: CallOptions = {}): Promise<Leader | null> {
    checkOptions("leader", options, CALL_OPTIONS);
    return watch(this.#context, name, options);
  }

  /** Yields the current leader or null, then each change. It may skip short terms, and throws like {@link lead}. */
  observe(name: string, options: ObserveOptions = {}): AsyncGenerator<Leader | null> {
    return observe(this.#context, name, options);
  }

  async #runLocked<T>(lock: AcquiredLock | LockGroup, { signal }: CallOptions, work: () => Promise<T> | T): Promise<T> {
    if (signal?.aborted) {
      this.#context.background.run(() => lock.sendRelease());
      throw new Cancelled(signal.reason, { nothingHappened: true });
    }
    const unlisten = onAbort(signal, () => lock.interrupt(signal?.reason));
    try {
      const working = lock.run(work);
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
        // The work may still be running, and a release would skip the lock delay.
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

  /** Raw RPC: claims a key, without automatic renewal. */
  claim(message: MessageInitShape<typeof ClaimRequestSchema>, options?: CallOptions): Promise<ClaimResponse> {
    return this.#call(service.claim, message, options);
  }

  /** Raw RPC: renews a claim's lease. */
  renewClaim(
    message: MessageInitShape<typeof RenewClaimRequestSchema>,
    options?: CallOptions,
  ): Promise<RenewClaimResponse> {
    return this.#call(service.renewClaim, message, options);
  }

  /** Raw RPC: completes a claim and stores its result. */
  complete(message: MessageInitShape<typeof CompleteRequestSchema>, options?: CallOptions): Promise<CompleteResponse> {
    return this.#call(service.complete, message, options);
  }

  /** Raw RPC: abandons a claim. */
  abandon(message: MessageInitShape<typeof AbandonRequestSchema>, options?: CallOptions): Promise<AbandonResponse> {
    return this.#call(service.abandon, message, options);
  }

  /** Raw RPC: acquires a lock, without automatic renewal. */
  acquireLock(
    message: MessageInitShape<typeof AcquireLockRequestSchema>,
    options?: CallOptions,
  ): Promise<AcquireLockResponse> {
    return this.#call(service.acquireLock, message, options);
  }

  /** Raw RPC: renews a lock's lease. */
  renewLock(
    message: MessageInitShape<typeof RenewLockRequestSchema>,
    options?: CallOptions,
  ): Promise<RenewLockResponse> {
    return this.#call(service.renewLock, message, options);
  }

  /** Raw RPC: releases a lock. */
  releaseLock(
    message: MessageInitShape<typeof ReleaseLockRequestSchema>,
    options?: CallOptions,
  ): Promise<ReleaseLockResponse> {
    return this.#call(service.releaseLock, message, options);
  }

  /**
   * Waits for pending rollbacks and completions, retries failed completions and late writes of `callOnce` once, and
   * closes the connection. Claims and locks still held stop renewing, and their signals abort. An idle process can exit
   * without calling this.
   *
   * @param options - `timeout`: the maximum wait in milliseconds. Default: unlimited.
   */
  async close(options: { timeout?: number } = {}): Promise<void> {
    checkOptions("close", options, ["timeout"]);
    const { rpc, keepAlive, background, lateWrites } = this.#context;
    this.#context.closing.abort();
    if (defaultClient === this) {
      defaultClient = undefined;
    }
    const limit = now() + (options.timeout ?? Number.POSITIVE_INFINITY);
    // After a timeout, the remaining leases are left to expire.
    const drain = () => withTimeout(limit - now(), background.drain(), { keepsAlive: true });
    await drain();
    await keepAlive.stopWork(Math.min(STOP_TIMEOUT, limit - now()));
    // The stopped work may have a result to store.
    await drain();
    keepAlive.close();
    this.#context.closed.abort();
    rpc.close();
    await lateWrites.close();
  }

  /** Closes the client. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  async #acquire(resource: string, options: LockOptions): Promise<AcquiredLock> {
    checkLockOptions(options);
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
    checkOptions("call", options, CALL_OPTIONS, ["isGranted"]);
    const { rpc } = this.#context;
    const complete = create(method.input, message) as MessageShape<I> & { tenant: string };
    complete.tenant ||= rpc.settings.tenant;
    return rpc.call(method, complete, options);
  }
}

/** Awaits the work, but rejects as soon as the lock is lost. */
async function unlessLost<T>(lock: AcquiredLock | LockGroup, working: Promise<T>): Promise<T> {
  const { signal } = lock;
  let unlisten: (() => void) | undefined;
  const lost = new Promise<never>((_, reject) => {
    const check = () => {
      if (signal.reason instanceof LeaseLost) {
        reject(signal.reason);
      }
    };
    check();
    unlisten = onAbort(signal, check);
  });
  try {
    return await Promise.race([working, lost]);
  } finally {
    unlisten?.();
  }
}

let defaultClient: Claimlock | undefined;

/**
 * Returns the process-wide client, configured from the environment. It is created on first use, and again after it is
 * closed.
 */
export function claimlock(): Claimlock {
  defaultClient ??= Claimlock.fromEnv();
  return defaultClient;
}
