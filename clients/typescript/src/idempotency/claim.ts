import { create } from "@bufbuild/protobuf";
import { type Context, detachLease, timeLeft } from "../context.js";
import { ClaimlockError, LeaseLost } from "../errors.js";
import {
  AbandonEffect,
  type AbandonRequest,
  AbandonRequestSchema,
  type ClaimResponse,
  type CompleteRequest,
  CompleteRequestSchema,
  CoordinationService,
  LeaseRefSchema,
  RenewClaimRequestSchema,
  type RenewClaimResponse,
  type Claimed as WireClaimed,
  type ClaimRequest as WireClaimRequest,
} from "../gen/claimlock/v1/coordination_pb.js";
import { ManagedLease } from "../lease/keep-alive.js";
import { afterGrant, DEFAULT_LEASE, isStale, requestWithRollback, WaitBudget } from "../lease/pending-grant.js";
import type { Renewal } from "../lease/renewer.js";
import { newToken } from "../lease/tokens.js";
import { toLeaseLost, unknownOutcome } from "../transport/failure.js";
import { bytes, claimRequest, date, storedResponseFromWire, storedResponseToWire } from "../transport/wire.js";
import type {
  AbandonOptions,
  Attempt,
  Bytes,
  CallOptions,
  Claim,
  ClaimRequest,
  CompleteOptions,
  Effect,
  StoredResponse,
} from "../types.js";
import { fromWire, now, toWire } from "../util/time.js";
import { downstreamKey } from "./downstream-key.js";
import { fingerprinted } from "./fingerprint.js";

const { claim, renewClaim, complete, abandon } = CoordinationService.method;
const EFFECTS = { none: AbandonEffect.NONE, unknown: AbandonEffect.UNKNOWN } as const;

/** An `Attempt` that exposes the claim's implementation. */
export type InternalAttempt = Exclude<Attempt, { outcome: "claimed" }> | { outcome: "claimed"; claim: HeldClaim };

export async function begin(context: Context, request: ClaimRequest): Promise<InternalAttempt> {
  // A plain request is read before this function first yields, so the caller may reuse its object.
  const prepared = fingerprinted(request);
  const { current, legacy } = "current" in prepared ? prepared : await prepared;
  const attempt = await claimOnce(context, current);
  if (attempt.outcome !== "mismatch" || legacy === undefined) {
    return attempt;
  }
  // The weaker legacy fingerprint finds existing keys, but must not start one. Abandoning would spend a caller's own token.
  const old = await claimOnce(context, legacy);
  if (old.outcome !== "claimed" || old.claim.takenOver || old.claim.checkpoint.length > 0 || request.token) {
    return old;
  }
  await old.claim.abandon("none", "claiming again with the full fingerprint");
  return claimOnce(context, current);
}

async function claimOnce(context: Context, request: ClaimRequest): Promise<InternalAttempt> {
  const { rpc, background } = context;
  const isTokenOurs = !request.token;
  const message = claimRequest(request, rpc.settings.tenant, request.token || newToken());
  const rollback = create(AbandonRequestSchema, {
    ...nameOf(message),
    effect: AbandonEffect.NONE,
    keepCheckpoint: true,
    reason: "caller cancelled before the grant was delivered",
  });
  return requestWithRollback(
    background,
    isTokenOurs,
    () => requestClaim(context, request, message),
    () => rpc.call(abandon, rollback),
  );
}

async function requestClaim(
  context: Context,
  request: ClaimRequest,
  message: WireClaimRequest,
): Promise<InternalAttempt> {
  const { timeout, signal, wait, endOnClose = false } = request;
  const waiting = WaitBudget.forClaim(wait);
  let first: WireClaimed | undefined;
  for (;;) {
    const withWait = { ...message, wait: waiting.nextWait() };
    const sent = now();
    const { outcome } = await afterGrant(first, context.rpc.call(claim, withWait, { timeout, signal }));
    if (outcome.case === "claimed") {
      const { leaseLeft } = outcome.value;
      if (first === undefined && isStale(sent, 0, fromWire(leaseLeft))) {
        first = outcome.value;
        continue;
      }
      const granted = first === undefined ? outcome.value : { ...first, leaseLeft };
      return { outcome: "claimed", claim: new HeldClaim(context, message, endOnClose, granted, sent) };
    }
    if (outcome.case !== "inFlight" || waiting.isExhausted) {
      return refusal(outcome, message.key);
    }
    await waiting.pause(outcome.value.retryAfter, signal);
  }
}

function refusal(outcome: Exclude<ClaimResponse["outcome"], { case: "claimed" }>, key: string): InternalAttempt {
  switch (outcome.case) {
    case "inFlight": {
      const { retryAfter, leaseLeft, attempt, claimedAt, holder } = outcome.value;
      return {
        outcome: "inFlight",
        retryAfter: fromWire(retryAfter),
        leaseLeft: fromWire(leaseLeft),
        attempt: Number(attempt),
        claimedAt: date(claimedAt),
        holder,
      };
    }
    case "replay": {
      const { response, completedAt, retentionLeft, attempt } = outcome.value;
      return {
        outcome: "replay",
        response: response && storedResponseFromWire(response),
        completedAt: date(completedAt),
        retentionLeft: fromWire(retentionLeft),
        attempt: Number(attempt),
      };
    }
    case "mismatch":
      return { outcome: "mismatch", operation: outcome.value.operation };
    case "uncertain": {
      const { since, attempt, checkpoint, holder } = outcome.value;
      return { outcome: "uncertain", since: date(since), attempt: Number(attempt), checkpoint, holder };
    }
    case "lost":
      return { outcome: "lost", loss: toLeaseLost(outcome.value, describeClaim(key)) };
    default:
      throw unknownOutcome("Claim");
  }
}

export class HeldClaim implements Claim {
  readonly #context: Context;
  readonly #message: WireClaimRequest;
  readonly #granted: WireClaimed;
  readonly #lease: ManagedLease;
  #checkpoints: bigint;
  #isSettled = false;
  /** The pending completion, set once the work has finished. */
  #result: CompleteRequest | undefined;

  constructor(context: Context, message: WireClaimRequest, endOnClose: boolean, granted: WireClaimed, sent: number) {
    this.#context = context;
    // Drop the request content: it may be large, and the claim long-lived.
    this.#message = { ...message, request: { case: undefined }, claimToken: granted.claimToken };
    this.#granted = granted;
    // An earlier handle with this token may have saved checkpoints. Start the sequence above theirs.
    this.#checkpoints = granted.alreadyHeld ? BigInt(Date.now()) : 0n;
    const { scope, key, lease } = message;
    const name = nameOf(this.#message);
    const { tenant, claimToken } = name;
    this.#lease = new ManagedLease(
      context.keepAlive,
      {
        label: describeClaim(key),
        reference: create(LeaseRefSchema, { tenant, kind: { case: "claim", value: { scope, key, claimToken } } }),
        lease,
        endOnClose: endOnClose ? { delay: 0 } : undefined,
      },
      {
        label: describeClaim(key),
        lease: lease === undefined ? DEFAULT_LEASE : fromWire(lease),
        expiresAt: sent + fromWire(granted.leaseLeft),
        renewableAfterExpiry: true,
        renewImmediately: endOnClose,
      },
      async (limit, signal) => {
        const renewal = create(RenewClaimRequestSchema, { ...name, lease });
        return parseRenewal(await context.rpc.call(renewClaim, renewal, { timeout: timeLeft(limit), signal }), key);
      },
    );
  }

  get key(): string {
    return this.#message.key;
  }

  get token(): string {
    return this.#granted.claimToken;
  }

  get fencingToken(): bigint {
    return this.#granted.fencingToken;
  }

  get attempt(): number {
    return Number(this.#granted.attempt);
  }

  get takenOver(): boolean {
    return this.#granted.takenOver;
  }

  get alreadyHeld(): boolean {
    return this.#granted.alreadyHeld;
  }

  get checkpoint(): Uint8Array {
    return this.#granted.checkpoint;
  }

  get signal(): AbortSignal {
    return this.#lease.renewer.signal;
  }

  /** Forwards the caller's cancellation to the work. */
  interrupt(reason: unknown): void {
    this.#lease.renewer.interrupt(reason);
  }

  async saveCheckpoint(checkpoint: Bytes, options: CallOptions = {}): Promise<void> {
    this.#checkpoints += 1n;
    const message = create(RenewClaimRequestSchema, {
      ...nameOf(this.#message),
      lease: this.#message.lease,
      checkpoint: bytes(checkpoint, "checkpoint"),
      checkpointSequence: this.#checkpoints,
    });
    const renewal = parseRenewal(await this.#context.rpc.call(renewClaim, message, options), this.key);
    if (!("leaseLeft" in renewal)) {
      throw this.#lost(renewal);
    }
  }

  downstreamKey(name: string): string {
    return downstreamKey(this.#message.tenant, this.#message.scope, this.key, name);
  }

  async complete(response?: StoredResponse, options: CompleteOptions = {}): Promise<void> {
    const { retention, responseRetention, ...callOptions } = options;
    const { background } = this.#context;
    const done = create(CompleteRequestSchema, { ...nameOf(this.#message), receipt: this.#granted.receipt });
    // Record that the work finished first, in case encoding the response or options throws.
    this.#result = done;
    if (!this.#isSettled) {
      background.defer(this.#retryCompletion);
    }
    this.#result = {
      ...done,
      response: response && storedResponseToWire(response),
      retention: toWire(retention, "retention"),
      responseRetention: toWire(responseRetention, "responseRetention"),
    };
    const storing = this.#store(this.#result, callOptions);
    // Makes `close()` wait for the call.
    background.run(() => storing);
    await storing;
  }

  async #store(result: CompleteRequest, callOptions: CallOptions = {}): Promise<void> {
    const { outcome } = await this.#context.rpc.call(complete, result, callOptions);
    switch (outcome.case) {
      case "completed":
        this.#settle();
        return;
      case "lost":
        throw this.#lost(toLeaseLost(outcome.value, describeClaim(this.key)));
      default:
        throw unknownOutcome("Complete");
    }
  }

  /** Retries a failed completion, without the response if that is rejected, then stops renewing. */
  readonly #retryCompletion = async (): Promise<void> => {
    const result = this.#result;
    try {
      if (result !== undefined) {
        await this.#store(result).catch((error: unknown) => {
          if (!(error instanceof ClaimlockError) || error.kind !== "INVALID") {
            throw error;
          }
          return this.#store({ ...result, response: undefined, retention: undefined, responseRetention: undefined });
        });
      }
    } finally {
      this.leave();
    }
  };

  async abandon(effect: Effect, reason = "", options: AbandonOptions = {}): Promise<void> {
    const { keepCheckpoint = false, ...callOptions } = options;
    const message = create(AbandonRequestSchema, {
      ...nameOf(this.#message),
      effect: EFFECTS[effect],
      keepCheckpoint,
      reason,
    });
    // Signal running work before the call, after which another caller may hold the claim.
    this.#lease.renewer.lose(
      new LeaseLost("RELEASED", `${describeClaim(this.key)} was abandoned by this process; stop the work`),
    );
    this.#settle();
    const { outcome } = await this.#context.rpc.call(abandon, message, callOptions);
    switch (outcome.case) {
      case "abandoned":
        return;
      case "lost":
        throw toLeaseLost(outcome.value, describeClaim(this.key));
      default:
        throw unknownOutcome("Abandon");
    }
  }

  abandonInBackground(effect: Effect, reason: string, options: AbandonOptions = {}): void {
    this.#context.background.run(() => this.abandon(effect, reason, options));
  }

  leave(): void {
    this.#settle();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    if (this.#isSettled) {
      return;
    }
    if (this.#result !== undefined) {
      // The work finished, so abandoning the claim could make it run twice.
      this.#context.background.cancelDeferred(this.#retryCompletion);
      this.#context.background.run(this.#retryCompletion);
    } else {
      // If this fails, the lease expires.
      await this.abandon("unknown", "holder stopped before completing the work").catch(() => {});
    }
  }

  #lost(loss: LeaseLost): LeaseLost {
    this.#lease.renewer.lose(loss);
    this.#settle();
    return loss;
  }

  #settle(): void {
    if (!this.#isSettled) {
      this.#isSettled = true;
      this.#result = undefined;
      this.#context.background.cancelDeferred(this.#retryCompletion);
      this.#lease.renewer.stop();
      detachLease(this.#context, this.#lease);
    }
  }
}

function describeClaim(key: string): string {
  return `the claim on key ${JSON.stringify(key)}`;
}

function nameOf({ tenant, scope, key, claimToken }: WireClaimRequest) {
  return { tenant, scope, key, claimToken } satisfies Partial<AbandonRequest>;
}

function parseRenewal({ outcome }: RenewClaimResponse, key: string): Renewal {
  switch (outcome.case) {
    case "renewed":
      return { leaseLeft: fromWire(outcome.value.leaseLeft) };
    case "lost":
      return toLeaseLost(outcome.value, describeClaim(key));
    default:
      throw unknownOutcome("RenewClaim");
  }
}
