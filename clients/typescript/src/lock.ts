import { create } from "@bufbuild/protobuf";
import { type Context, detachLease, timeLeft } from "./context.js";
import { fence, type LockGrant } from "./effects/fence.js";
import type { Database, TransactionOptions } from "./effects/types.js";
import { LeaseLost, LockHeld } from "./errors.js";
import {
  CoordinationService,
  type LockAcquired,
  LockMode,
  ReleaseLockRequestSchema,
  RenewLockRequestSchema,
  type RenewLockResponse,
  type AcquireLockRequest as WireAcquireLockRequest,
  type LockHeld as WireLockHeld,
} from "./gen/claimlock/v1/coordination_pb.js";
import { ManagedLease } from "./lease/keep-alive.js";
import { afterGrant, DEFAULT_LEASE, isStale, requestWithRollback, WaitBudget } from "./lease/pending-grant.js";
import type { Renewal } from "./lease/renewer.js";
import { newToken } from "./lease/tokens.js";
import { toLeaseLost, unknownOutcome } from "./transport/failure.js";
import { lockHolder, lockRequest } from "./transport/wire.js";
import type { CallOptions, HeldLock, LockOptions } from "./types.js";
import { fromWire, now } from "./util/time.js";

const { acquireLock, renewLock, releaseLock } = CoordinationService.method;

/** Acquires a lock, or returns a `LockHeld` that lists its holders. Any rollback is added to `rollbacks`. */
export async function acquire(
  context: Context,
  resource: string,
  options: LockOptions,
  { onOutage, rollbacks }: { onOutage?: (error: Error) => void; rollbacks?: Promise<unknown>[] } = {},
): Promise<AcquiredLock | LockHeld> {
  const { rpc, background } = context;
  const isTokenOurs = !options.token;
  const message = lockRequest(resource, options, rpc.settings.tenant, options.token || newToken());
  return requestWithRollback(
    background,
    isTokenOurs,
    () => requestLock(context, options, message, onOutage),
    () => {
      const rollback = rpc.call(releaseLock, create(ReleaseLockRequestSchema, nameOf(message)));
      rollbacks?.push(rollback);
      return rollback;
    },
  );
}

async function requestLock(
  context: Context,
  options: LockOptions,
  message: WireAcquireLockRequest,
  onOutage?: (error: Error) => void,
): Promise<AcquiredLock | LockHeld> {
  const { timeout, signal, wait, endOnClose = false } = options;
  const waiting = WaitBudget.forLock(wait);
  let first: LockAcquired | undefined;
  for (;;) {
    const withWait = { ...message, wait: waiting.nextWait() };
    const sent = now();
    const callOptions = { timeout, signal, waitEnd: waiting.end, isGranted: first !== undefined, onOutage };
    const { outcome } = await afterGrant(first, context.rpc.call(acquireLock, withWait, callOptions));
    switch (outcome.case) {
      case "acquired": {
        const { waited, leaseLeft } = outcome.value;
        if (first === undefined && isStale(sent, fromWire(waited), fromWire(leaseLeft))) {
          first = outcome.value;
          break;
        }
        const granted = first === undefined ? outcome.value : { ...first, leaseLeft, waited: undefined };
        return new AcquiredLock(context, message, endOnClose, granted, sent);
      }
      case "held":
        if (waiting.isExhausted) {
          return held(message.resource, outcome.value);
        }
        await waiting.pause(outcome.value.retryAfter, signal);
        break;
      case "lost":
        throw toLeaseLost(outcome.value, describeLock(message.resource));
      default:
        throw unknownOutcome("AcquireLock");
    }
  }
}

function held(resource: string, { holders, queueLength, retryAfter }: WireLockHeld): LockHeld {
  return new LockHeld(resource, {
    holders: holders.map(lockHolder),
    queueLength,
    retryAfter: fromWire(retryAfter),
  });
}

export class AcquiredLock implements HeldLock {
  readonly #context: Context;
  readonly #message: WireAcquireLockRequest;
  readonly #granted: LockAcquired;
  readonly #lease: ManagedLease;
  #isSettled = false;

  constructor(
    context: Context,
    message: WireAcquireLockRequest,
    endOnClose: boolean,
    granted: LockAcquired,
    sent: number,
  ) {
    this.#context = context;
    this.#message = { ...message, lockToken: granted.lockToken };
    this.#granted = granted;
    const { resource, lease, lockDelay } = message;
    const name = nameOf(this.#message);
    const { tenant, lockToken } = name;
    const label = describeLock(resource);
    this.#lease = new ManagedLease(
      context.keepAlive,
      {
        label,
        reference: { tenant, kind: { case: "lock", value: { resource, lockToken } } },
        lease,
        endOnClose: endOnClose ? { delay: fromWire(lockDelay) } : undefined,
      },
      {
        label,
        lease: lease === undefined ? DEFAULT_LEASE : fromWire(lease),
        // The lease started after the time spent in the queue.
        expiresAt: sent + fromWire(granted.waited) + fromWire(granted.leaseLeft),
        renewableAfterExpiry: false,
        renewImmediately: endOnClose,
      },
      async (limit, signal) => {
        const renewal = create(RenewLockRequestSchema, { ...name, lease });
        return parseRenewal(await context.rpc.call(renewLock, renewal, { timeout: timeLeft(limit), signal }), label);
      },
    );
  }

  get resource(): string {
    return this.#message.resource;
  }

  get token(): string {
    return this.#granted.lockToken;
  }

  get fencingToken(): bigint {
    return this.#granted.fencingToken;
  }

  get alreadyHeld(): boolean {
    return this.#granted.alreadyHeld;
  }

  get signal(): AbortSignal {
    return this.#lease.renewer.signal;
  }

  get loss(): LeaseLost | undefined {
    return this.#lease.renewer.loss;
  }

  get grant(): LockGrant {
    const { tenant, fencingToken } = this.#granted;
    const { resource, mode } = this.#message;
    return { tenant, resource, fencingToken, isShared: mode === LockMode.SHARED, renewer: this.#lease.renewer };
  }

  fence(transaction: Database, options?: TransactionOptions): Promise<void> {
    return fence(transaction, [this.grant], options);
  }

  /** Runs work that closing the client must not leave without its lease. */
  run<T>(work: () => Promise<T> | T): Promise<T> {
    const working = (async () => work())();
    this.#lease.work = working;
    return working;
  }

  /** Forwards the caller's cancellation to the work. */
  interrupt(reason: unknown): void {
    this.#lease.renewer.interrupt(reason);
  }

  async release(options: CallOptions = {}): Promise<{ readonly freeIn: number }> {
    const message = create(ReleaseLockRequestSchema, nameOf(this.#message));
    this.#lease.renewer.stop();
    try {
      const { outcome } = await this.#context.rpc.call(releaseLock, message, options);
      switch (outcome.case) {
        case "released":
          return { freeIn: fromWire(outcome.value.freeIn) };
        case "lost":
          throw toLeaseLost(outcome.value, describeLock(this.resource));
        default:
          throw unknownOutcome("ReleaseLock");
      }
    } finally {
      this.leave();
    }
  }

  leave(): void {
    if (!this.#isSettled) {
      this.#isSettled = true;
      this.#lease.renewer.stop();
      detachLease(this.#context, this.#lease);
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    if (this.#isSettled) {
      return;
    }
    if (this.loss !== undefined) {
      // The work may still be running, and a release would skip the lock delay.
      this.leave();
      throw this.loss;
    }
    try {
      await this.release();
    } catch (error) {
      if (error instanceof LeaseLost) {
        throw error;
      }
      // The release failed, but no loss is known. The lease will expire.
    }
  }
}

function describeLock(resource: string): string {
  return `the lock ${JSON.stringify(resource)}`;
}

function nameOf({ tenant, resource, lockToken }: WireAcquireLockRequest) {
  return { tenant, resource, lockToken };
}

function parseRenewal({ outcome }: RenewLockResponse, label: string): Renewal {
  switch (outcome.case) {
    case "renewed":
      return { leaseLeft: fromWire(outcome.value.leaseLeft) };
    case "lost":
      return toLeaseLost(outcome.value, label);
    default:
      throw unknownOutcome("RenewLock");
  }
}
