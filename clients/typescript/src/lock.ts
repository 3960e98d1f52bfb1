import { create } from "@bufbuild/protobuf";
import { type Context, giveUp, timeLeft } from "./context.js";
import { LeaseLost, LockHeld } from "./errors.js";
import {
  CoordinationService,
  LeaseRefSchema,
  type LockAcquired,
  ReleaseLockRequestSchema,
  RenewLockRequestSchema,
  type RenewLockResponse,
  type AcquireLockRequest as WireAcquireLockRequest,
  type LockHeld as WireLockHeld,
} from "./gen/claimlock/v1/coordination_pb.js";
import { Member } from "./lease/keep-alive.js";
import { askOrGiveUp, DEFAULT_LEASE, isStale, sinceGranted, Waiting } from "./lease/pending-grant.js";
import type { Renewal } from "./lease/renewer.js";
import { newToken } from "./lease/tokens.js";
import { lossOf, unknownOutcome } from "./transport/failure.js";
import { lockHolder, lockRequest } from "./transport/wire.js";
import type { CallOptions, HeldLock, LockOptions } from "./types.js";
import { fromWire, now } from "./util/time.js";

const { acquireLock, renewLock, releaseLock } = CoordinationService.method;

/** Asks for a lock: what is held, or by whom it is. */
export async function acquire(
  context: Context,
  resource: string,
  options: LockOptions,
): Promise<AcquiredLock | LockHeld> {
  const { caller, background } = context;
  const isTokenOurs = !options.token;
  const message = lockRequest(resource, options, caller.settings.tenant, options.token || newToken());
  const release = create(ReleaseLockRequestSchema, nameOf(message));
  return askOrGiveUp(
    background,
    isTokenOurs,
    () => ask(context, options, message),
    () => caller.call(releaseLock, release),
  );
}

async function ask(
  context: Context,
  options: LockOptions,
  message: WireAcquireLockRequest,
): Promise<AcquiredLock | LockHeld> {
  const { timeout, signal, wait, endOnClose = false } = options;
  const waiting = Waiting.inTurn(wait);
  let first: LockAcquired | undefined;
  for (;;) {
    const asking = { ...message, wait: waiting.ofACall() };
    const sent = now();
    const { outcome } = await sinceGranted(first, context.caller.call(acquireLock, asking, { timeout, signal }));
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
        if (waiting.isOver) {
          return held(message.resource, outcome.value);
        }
        await waiting.pause(outcome.value.retryAfter, signal);
        break;
      case "lost":
        throw lossOf(outcome.value, described(message.resource));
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

/** A lock that is held. */
export class AcquiredLock implements HeldLock {
  readonly #context: Context;
  readonly #message: WireAcquireLockRequest;
  readonly #granted: LockAcquired;
  readonly #member: Member;
  #isGivenBack = false;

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
    const what = described(resource);
    this.#member = new Member(
      context.keepAlive,
      {
        what,
        reference: create(LeaseRefSchema, { tenant, kind: { case: "lock", value: { resource, lockToken } } }),
        lease,
        endOnClose: endOnClose ? { delay: fromWire(lockDelay) } : undefined,
      },
      {
        what,
        lease: lease === undefined ? DEFAULT_LEASE : fromWire(lease),
        // It was granted when the wait in turn was over, which may be long after the call was sent.
        until: sent + fromWire(granted.waited) + fromWire(granted.leaseLeft),
        goesOnAfterItsTime: false,
        atOnce: endOnClose,
      },
      async (limit, signal) => {
        const renewal = create(RenewLockRequestSchema, { ...name, lease });
        return renewalIn(await context.caller.call(renewLock, renewal, { timeout: timeLeft(limit), signal }), what);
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
    return this.#member.kept.signal;
  }

  /** The loss, where it has been lost. */
  get loss(): LeaseLost | undefined {
    return this.#member.kept.loss;
  }

  /** Tells the work that its caller gave up. */
  interrupt(reason: unknown): void {
    this.#member.kept.interrupt(reason);
  }

  async release(options: CallOptions = {}): Promise<{ readonly freeIn: number }> {
    const message = create(ReleaseLockRequestSchema, nameOf(this.#message));
    this.#member.kept.stop();
    try {
      const { outcome } = await this.#context.caller.call(releaseLock, message, options);
      switch (outcome.case) {
        case "released":
          return { freeIn: fromWire(outcome.value.freeIn) };
        case "lost":
          throw lossOf(outcome.value, described(this.resource));
        default:
          throw unknownOutcome("ReleaseLock");
      }
    } finally {
      this.leave();
    }
  }

  leave(): void {
    if (!this.#isGivenBack) {
      this.#isGivenBack = true;
      this.#member.kept.stop();
      giveUp(this.#context, this.#member);
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    if (this.#isGivenBack) {
      return;
    }
    if (this.loss !== undefined) {
      // Not released: something of the work may go on, and its lock delay is there for that.
      this.leave();
      throw this.loss;
    }
    try {
      await this.release();
    } catch (error) {
      if (error instanceof LeaseLost) {
        throw error;
      }
      // As far as anybody knows it was held; its lease bounds it.
    }
  }
}

function described(resource: string): string {
  return `the lock ${JSON.stringify(resource)}`;
}

function nameOf({ tenant, resource, lockToken }: WireAcquireLockRequest) {
  return { tenant, resource, lockToken };
}

function renewalIn({ outcome }: RenewLockResponse, what: string): Renewal {
  switch (outcome.case) {
    case "renewed":
      return { leaseLeft: fromWire(outcome.value.leaseLeft) };
    case "lost":
      return lossOf(outcome.value, what);
    default:
      throw unknownOutcome("RenewLock");
  }
}
