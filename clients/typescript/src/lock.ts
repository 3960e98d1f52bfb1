import { create } from "@bufbuild/protobuf";
import { type Context, detachLease, timeLeft, untilClosed } from "./context.js";
import { fence, type LockGrant } from "./effects/fence.js";
import type { Database, TransactionOptions } from "./effects/types.js";
import { ClaimlockError, LeaseLost, LockHeld } from "./errors.js";
import {
  CoordinationService,
  type LockAcquired,
  LockMode,
  ReleaseLockRequestSchema,
  RenewLockRequestSchema,
  type RenewLockResponse,
  type TransferLockRequest,
  type AcquireLockRequest as WireAcquireLockRequest,
  type LockHeld as WireLockHeld,
} from "./gen/claimlock/v1/coordination_pb.js";
import { lostAtClose, ManagedLease } from "./lease/keep-alive.js";
import { afterGrant, DEFAULT_LEASE, isStale, requestWithRollback, WaitBudget } from "./lease/pending-grant.js";
import { LeaseRenewer, type LeaseTerms, type Renewal } from "./lease/renewer.js";
import { newToken } from "./lease/tokens.js";
import { formatTicket, parseTicket } from "./lock-ticket.js";
import { toLeaseLost, unknownOutcome } from "./transport/failure.js";
import { copyError, type RpcOptions } from "./transport/rpc-client.js";
import { DEFAULT_LOCK_DELAY, lockHolder, lockName, lockRequest } from "./transport/wire.js";
import type { AdoptOptions, CallOptions, FixedLock, LockOptions } from "./types.js";
import { CALL_OPTIONS, checkOptions } from "./util/check-options.js";
import { invalid } from "./util/invalid-argument.js";
import { onAbort, withAnySignal } from "./util/signals.js";
import { fromWire, now, toWire } from "./util/time.js";

const { acquireLock, renewLock, releaseLock, transferLock } = CoordinationService.method;

type RequestOptions = Pick<RpcOptions, "onOutage" | "isSpeculative">;

/** Acquires a lock, or returns a `LockHeld` that lists its holders. Any rollback is added to `rollbacks`. */
export async function acquire(
  context: Context,
  resource: string,
  options: LockOptions,
  { rollbacks, ...requestOptions }: RequestOptions & { rollbacks?: Promise<unknown>[] } = {},
): Promise<AcquiredLock | LockHeld> {
  const { rpc, background } = context;
  const isTokenOurs = !options.token;
  const message = lockRequest(resource, options, rpc.settings.tenant, options.token || newToken());
  const request = (signal: AbortSignal | undefined) =>
    requestWithRollback(
      background,
      isTokenOurs,
      () => requestLock(context, resource, { ...options, signal }, message, requestOptions),
      () => {
        const rollback = rpc.call(releaseLock, create(ReleaseLockRequestSchema, nameOf(message)));
        rollbacks?.push(rollback);
        return rollback;
      },
    );
  return checkFixed(options) ? untilClosed(context, options.signal, request) : request(options.signal);
}

/** Resolves once the server has confirmed that the token does not hold the lock, and never will. */
export async function spendToken({ rpc }: Context, name: string, lockToken: string): Promise<void> {
  const request = { tenant: rpc.settings.tenant, resource: lockName(name), lockToken };
  const { outcome } = await rpc.call(releaseLock, create(ReleaseLockRequestSchema, request));
  if (outcome.case === undefined) {
    throw unknownOutcome("ReleaseLock");
  }
}

/** Returns whether the options request a fixed lease, and throws if they conflict with it. */
export function checkFixed({ renew, lease, endOnClose }: LockOptions): boolean {
  if (renew === false && !lease) {
    throw invalid("lease", "required with renew: false; set it to the longest time that the work may take");
  }
  if (renew === false && endOnClose) {
    throw invalid("endOnClose", "cannot be combined with renew: false, because a fixed lease outlives its connection");
  }
  return renew === false;
}

/** Transfers a ticket's lock to a new token. If that fails, it is rolled back, because a release would free it. */
export async function adopt(context: Context, ticket: string, options: AdoptOptions): Promise<AcquiredLock> {
  checkOptions("adoptLock", options, ["holder", "lease", "renew", ...CALL_OPTIONS]);
  const { rpc, background } = context;
  const { tenant, resource, token, mode, lease } = parseTicket(ticket);
  // The message has no default delay, or a renewal could reduce a delay that the ticket's holder chose.
  const terms = { mode, holder: options.holder, lease: options.lease ?? lease, renew: false };
  const message = lockRequest(resource, terms, tenant || rpc.settings.tenant, newToken());
  const transfer = { ...nameOf(message), fromLockToken: token, holder: message.holder, lease: message.lease };
  const defaultLockDelay = toWire(options.renew ? DEFAULT_LOCK_DELAY.renewed : undefined, "lockDelay");
  const request = create(transferLock.input, { ...transfer, defaultLockDelay });
  const adopted = await untilClosed(context, options.signal, (signal) =>
    requestWithRollback(
      background,
      true,
      () => requestTransfer(context, request, message, { ...options, signal }),
      () => rpc.call(transferLock, { ...request, rollBack: true }),
    ),
  );
  if (adopted instanceof LeaseLost) {
    throw adopted;
  }
  return adopted;
}

/** Returns a loss that the server reports, which needs no rollback. */
async function requestTransfer(
  context: Context,
  request: TransferLockRequest,
  message: WireAcquireLockRequest,
  { timeout, signal, renew }: AdoptOptions,
): Promise<AcquiredLock | LeaseLost> {
  const label = describeLock(request.resource);
  for (let first: LockAcquired | undefined; ;) {
    const sent = now();
    const call = context.rpc.call(transferLock, request, { timeout, signal }).catch(explainOldServer);
    const { outcome } = await afterGrant(first, call);
    if (outcome.case === "lost") {
      return toLeaseLost(outcome.value, label);
    } else if (outcome.case !== "acquired") {
      throw unknownOutcome("TransferLock");
    }
    const { leaseLeft } = outcome.value;
    if (first === undefined && isStale(sent, 0, fromWire(leaseLeft))) {
      first = outcome.value;
    } else if (now() - sent >= fromWire(leaseLeft)) {
      throw new LeaseLost("NOT_RENEWED", `${label} expired before its adoption was confirmed`);
    } else {
      const granted = { ...(first ?? outcome.value), leaseLeft };
      return new AcquiredLock(context, request.resource, message, { renew: renew === true }, granted, sent);
    }
  }
}

function explainOldServer(error: unknown): never {
  if (error instanceof ClaimlockError && error.kind === "UNIMPLEMENTED") {
    throw copyError(error, { message: `adopting a lock needs a server upgraded to 0.8.0: ${error.message}` });
  }
  throw error;
}

async function requestLock(
  context: Context,
  resource: string,
  options: LockOptions,
  message: WireAcquireLockRequest,
  requestOptions: RequestOptions,
): Promise<AcquiredLock | LockHeld> {
  const { timeout, signal, wait } = options;
  const waiting = WaitBudget.forLock(wait);
  let first: LockAcquired | undefined;
  for (;;) {
    const withWait = { ...message, wait: waiting.nextWait() };
    const sent = now();
    const callOptions = { timeout, signal, waitEnd: waiting.end, isGranted: first !== undefined, ...requestOptions };
    const { outcome } = await afterGrant(first, context.rpc.call(acquireLock, withWait, callOptions));
    switch (outcome.case) {
      case "acquired": {
        const { waited, leaseLeft } = outcome.value;
        if (first === undefined && isStale(sent, fromWire(waited), fromWire(leaseLeft))) {
          first = outcome.value;
          break;
        }
        const granted = first === undefined ? outcome.value : { ...first, leaseLeft, waited: undefined };
        return new AcquiredLock(context, resource, message, options, granted, sent);
      }
      case "held":
        if (waiting.isExhausted) {
          return held(resource, outcome.value);
        }
        await waiting.pause(outcome.value.retryAfter, signal);
        break;
      case "lost":
        throw toLeaseLost(outcome.value, describeLock(resource));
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

export class AcquiredLock implements FixedLock {
  readonly #context: Context;
  readonly #message: WireAcquireLockRequest;
  readonly #granted: LockAcquired;
  /** For errors, with the name as the caller gave it. */
  readonly #label: string;
  readonly #renewer: LeaseRenewer;
  /** Undefined for a fixed lease, which never joins the keep-alive stream. */
  readonly #managed: ManagedLease | undefined;
  #isSettled = false;
  #isHandedOver = false;

  constructor(
    context: Context,
    name: string,
    message: WireAcquireLockRequest,
    { renew, endOnClose = false }: LockOptions,
    granted: LockAcquired,
    sent: number,
  ) {
    this.#context = context;
    this.#message = { ...message, lockToken: granted.lockToken };
    this.#granted = granted;
    const { resource, lease, lockDelay } = message;
    const { tenant, lockToken } = this.#message;
    const label = describeLock(name);
    this.#label = label;
    const terms = {
      label,
      fencingToken: granted.fencingToken,
      lease: lease === undefined ? DEFAULT_LEASE : fromWire(lease),
      // The lease started after the time spent in the queue.
      expiresAt: sent + fromWire(granted.waited) + fromWire(granted.leaseLeft),
      renewableAfterExpiry: false,
      renewImmediately: endOnClose,
    };
    if (renew === false) {
      this.#renewer = fixedLease(context, terms, this);
    } else {
      this.#managed = new ManagedLease(
        context.keepAlive,
        {
          label,
          reference: { tenant, kind: { case: "lock", value: { resource, lockToken } } },
          lease,
          // The default delay does not count, because the server may have reduced it.
          endOnClose: endOnClose ? { delay: fromWire(lockDelay) } : undefined,
        },
        terms,
        (limit, signal) => this.#sendRenewal(undefined, { timeout: timeLeft(limit), signal }),
      );
      this.#renewer = this.#managed.renewer;
    }
  }

  get isFixed(): boolean {
    return this.#managed === undefined;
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
    return this.#renewer.signal;
  }

  get loss(): LeaseLost | undefined {
    return this.#renewer.loss;
  }

  get grant(): LockGrant {
    const { tenant, fencingToken } = this.#granted;
    const { resource, mode } = this.#message;
    return { tenant, resource, fencingToken, isShared: mode === LockMode.SHARED, renewer: this.#renewer };
  }

  fence(transaction: Database, options?: TransactionOptions): Promise<void> {
    return fence(transaction, [this.grant], options);
  }

  /** Runs work that closing the client must not leave without its lease. */
  run<T>(work: () => Promise<T> | T): Promise<T> {
    const working = (async () => work())();
    // The caller awaits the work or its expiry.
    this.#renewer.keepProcessAlive();
    if (this.#managed !== undefined) {
      this.#managed.work = working;
      this.#managed.release = () => this.sendRelease();
    }
    return working;
  }

  /** Forwards the caller's cancellation to the work. */
  interrupt(reason: unknown): void {
    this.#renewer.interrupt(reason);
  }

  async renew(lease?: number, options: RpcOptions = {}): Promise<number> {
    checkOptions("renew", options, CALL_OPTIONS);
    const { timeout, signal } = options;
    const renewer = this.#renewer;
    renewer.throwIfNotHeld();
    const sent = now();
    try {
      const send = (stop: AbortSignal) => this.#sendRenewal(lease, { timeout, signal: stop });
      renewer.apply(sent, await withAnySignal([signal, renewer.stopped], send));
    } finally {
      // A loss during the call overrides its result.
      renewer.throwIfNotHeld();
    }
    return renewer.timeLeft;
  }

  async #sendRenewal(milliseconds: number | undefined, options: CallOptions): Promise<Renewal> {
    const lease = toWire(milliseconds, "lease") ?? this.#message.lease;
    const hasDefaultLockDelay = this.#message.defaultLockDelay !== undefined;
    const request = create(RenewLockRequestSchema, { ...nameOf(this.#message), lease, hasDefaultLockDelay });
    return parseRenewal(await this.#context.rpc.call(renewLock, request, options), this.#label);
  }

  handOver(): string {
    if (!this.isFixed) {
      throw invalid("renew", "only a lock with renew: false can be handed over");
    }
    this.#renewer.throwIfNotHeld();
    this.#isHandedOver = true;
    this.leave();
    return formatTicket({ ...this.grant, tenant: this.#granted.tenant || this.#message.tenant }, this.token);
  }

  async release(options?: CallOptions): Promise<{ readonly freeIn: number }> {
    checkOptions("release", options, CALL_OPTIONS);
    if (this.#isHandedOver) {
      return { freeIn: 0 };
    }
    // A release would skip the lock delay. The clock covers a lock that was left, which reports no loss.
    if (this.isFixed && (this.loss !== undefined || this.#renewer.timeLeft === 0)) {
      this.leave();
      this.#renewer.throwIfNotHeld();
    }
    return this.sendRelease(options);
  }

  /** Releases the lock even if it is lost, which is safe if the caller never received it. */
  async sendRelease(options?: CallOptions): Promise<{ readonly freeIn: number }> {
    const message = create(ReleaseLockRequestSchema, nameOf(this.#message));
    this.#renewer.stop();
    try {
      const { outcome } = await this.#context.rpc.call(releaseLock, message, options);
      switch (outcome.case) {
        case "released":
          this.#renewer.isAccountedFor = true;
          return { freeIn: fromWire(outcome.value.freeIn) };
        case "lost":
          throw this.#renewer.record(toLeaseLost(outcome.value, this.#label));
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
      this.#renewer.stop();
      if (this.#managed !== undefined) {
        detachLease(this.#context, this.#managed);
      }
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    if (this.#isSettled) {
      return;
    }
    if (this.loss !== undefined) {
      // The work may still be running, and a release would skip the lock delay.
      this.leave();
      this.#renewer.recordExpiry();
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

/** A separate function, because a closure in the handle's constructor would keep a dropped handle alive. */
function fixedLease({ closed }: Context, terms: LeaseTerms, handle: object): LeaseRenewer {
  const renewer = new LeaseRenewer(terms);
  renewer.tieContextTo(handle);
  if (!renewer.stopped.aborted) {
    const unlisten = onAbort(closed, () => renewer.giveUp(lostAtClose(terms.label)));
    onAbort(renewer.stopped, unlisten);
  }
  return renewer;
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
