import { randomUUID } from "node:crypto";
import { create } from "@bufbuild/protobuf";
import { type Context, detachLease, timeLeft } from "../context.js";
import { SCHEMA_VERSION } from "../effects/sql.js";
import { type FunctionBody, StepRunner, type Unresolved } from "../effects/steps.js";
import type { Database, ExternalCall, Parsing, TransactionOptions } from "../effects/types.js";
import { type CallPending, ClaimlockError, LeaseLost } from "../errors.js";
import {
  AbandonEffect,
  type AbandonRequest,
  AbandonRequestSchema,
  type ClaimResponse,
  type CompleteRequest,
  CoordinationService,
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
import { CALL_OPTIONS, checkOptions } from "../util/check-options.js";
import { invalid } from "../util/invalid-argument.js";
import type { Signal } from "../util/signals.js";
import { fromWire, now, toWire } from "../util/time.js";
import { completeLater } from "./completion-retry.js";
import { withoutCredentials } from "./credentials.js";
import { downstreamKey } from "./downstream-key.js";
import { type Fingerprinted, fingerprinted } from "./fingerprint.js";

const { claim, renewClaim, complete, abandon } = CoordinationService.method;
const DEFAULT_RETENTION = 24 * 3_600_000;
const EFFECTS = { none: AbandonEffect.NONE, unknown: AbandonEffect.UNKNOWN } as const;
const COMPLETE_OPTIONS = ["retention", "responseRetention", ...CALL_OPTIONS];

/** An `Attempt` that exposes the claim's implementation. */
export type InternalAttempt = Exclude<Attempt, { outcome: "claimed" }> | { outcome: "claimed"; claim: HeldClaim };

/** A request from the web middleware. */
export interface InternalClaimRequest extends ClaimRequest {
  /**
   * A cheaper replacement for `signal`. Such a request never waits for a slot under the concurrency limit. The property
   * also marks the request as the middleware's, even if it is undefined.
   */
  disconnected?: Signal | undefined;
}

export function begin(context: Context, request: ClaimRequest): Promise<InternalAttempt> {
  try {
    // A plain request is read before this function returns, so the caller may reuse its object.
    const prepared = fingerprinted(request);
    return "current" in prepared ? claimOnce(context, prepared.current) : claimByDigest(context, prepared);
  } catch (error) {
    return Promise.reject(error);
  }
}

async function claimByDigest(context: Context, prepared: Promise<Fingerprinted>): Promise<InternalAttempt> {
  const { current, legacy } = await prepared;
  const attempt = await claimOnce(context, current);
  if (attempt.outcome !== "mismatch" || legacy === undefined) {
    return attempt;
  }
  // The weaker legacy fingerprint finds existing keys, but must not start one. Abandoning would spend a caller's own token.
  const old = await claimOnce(context, legacy);
  if (old.outcome !== "claimed" || old.claim.takenOver || old.claim.checkpoint.length > 0 || current.token) {
    return old;
  }
  await old.claim.abandon("none", "claiming again with the full fingerprint");
  return claimOnce(context, current);
}

function claimOnce(context: Context, request: InternalClaimRequest): Promise<InternalAttempt> {
  const { rpc, background } = context;
  const isTokenOurs = !request.token;
  const message = claimRequest(request, rpc.settings.tenant, request.token || newToken());
  const rollBack = () => {
    const reason = "caller cancelled before the grant was delivered";
    const rollback = { ...nameOf(message), effect: AbandonEffect.NONE, keepCheckpoint: true, reason };
    return rpc.call(abandon, create(AbandonRequestSchema, rollback));
  };
  return requestWithRollback(background, isTokenOurs, () => requestClaim(context, request, message), rollBack);
}

async function requestClaim(
  context: Context,
  request: InternalClaimRequest,
  message: WireClaimRequest,
): Promise<InternalAttempt> {
  const { timeout, wait, endOnClose = false } = request;
  const signal = request.disconnected ?? request.signal;
  const shedsAtOnce = request.disconnected !== undefined;
  // Middleware selects the headers itself, and can be configured to store a credential.
  const storable = "disconnected" in request ? unchanged : withoutCredentials;
  const waiting = WaitBudget.forClaim(wait);
  let first: WireClaimed | undefined;
  for (;;) {
    message.wait = waiting.nextWait();
    const sent = now();
    const callOptions = { timeout, signal, waitEnd: waiting.end, isGranted: first !== undefined, shedsAtOnce };
    const { outcome } = await afterGrant(first, context.rpc.call(claim, message, callOptions));
    if (outcome.case === "claimed") {
      const { leaseLeft } = outcome.value;
      if (first === undefined && isStale(sent, 0, fromWire(leaseLeft))) {
        first = outcome.value;
        continue;
      }
      const granted = first === undefined ? outcome.value : { ...first, leaseLeft };
      return { outcome: "claimed", claim: new HeldClaim(context, message, { endOnClose, storable }, granted, sent) };
    }
    if (outcome.case !== "inFlight" || waiting.isExhausted) {
      return refusal(outcome, message.key, storable);
    }
    await waiting.pause(outcome.value.retryAfter, signal);
  }
}

/** Returns the part of a response that may be stored and replayed. */
type Storable = (response: StoredResponse) => StoredResponse;

const unchanged: Storable = (response) => response;

function refusal(
  outcome: Exclude<ClaimResponse["outcome"], { case: "claimed" }>,
  key: string,
  storable: Storable,
): InternalAttempt {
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
        response: response && storable(storedResponseFromWire(response)),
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
  readonly #name: ClaimName;
  readonly #granted: WireClaimed;
  readonly #lease: ManagedLease;
  readonly #retention: number;
  readonly #storable: Storable;
  #checkpoints: bigint;
  #isSettled = false;
  /** The pending completion, set once the work has finished. */
  #result: CompleteRequest | undefined;
  #runner: StepRunner | undefined;
  /** Set if the claim was abandoned with an unresolved step. A late result must not allow its completion. */
  #abandonedWith: Unresolved | undefined;
  /** Whether the work has saved a checkpoint or derived an ID. */
  #isUsed = false;
  #completions = 0;
  /** Set by the middleware. */
  onPending: ((error: CallPending) => void) | undefined;

  constructor(
    context: Context,
    // The request's content is not retained: it may be large, and the claim long-lived.
    { tenant, scope, key, lease, retention }: WireClaimRequest,
    { endOnClose, storable }: { endOnClose: boolean; storable: Storable },
    granted: WireClaimed,
    sent: number,
  ) {
    const { claimToken } = granted;
    const label = describeClaim(key);
    this.#context = context;
    this.#name = { tenant, scope, key, claimToken };
    this.#granted = granted;
    this.#storable = storable;
    this.#retention = fromWire(retention) || DEFAULT_RETENTION;
    // An earlier handle with this token may have saved checkpoints. Start the sequence above theirs.
    this.#checkpoints = granted.alreadyHeld ? BigInt(Date.now()) : 0n;
    this.#lease = new ManagedLease(
      context.keepAlive,
      {
        label,
        reference: { tenant, kind: { case: "claim", value: { scope, key, claimToken } } },
        lease,
        endOnClose: endOnClose ? { delay: 0 } : undefined,
      },
      {
        label,
        fencingToken: granted.fencingToken,
        lease: lease === undefined ? DEFAULT_LEASE : fromWire(lease),
        expiresAt: sent + fromWire(granted.leaseLeft),
        renewableAfterExpiry: true,
        renewImmediately: endOnClose,
      },
      async (limit, signal) => {
        const renewal = create(RenewClaimRequestSchema, { ...this.#name, lease });
        return parseRenewal(await context.rpc.call(renewClaim, renewal, { timeout: timeLeft(limit), signal }), key);
      },
    );
  }

  get key(): string {
    return this.#name.key;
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

  get isClientClosing(): boolean {
    return this.#context.closing.aborted;
  }

  /** Runs work that closing the client must not leave without its lease. */
  run<T>(work: (handle: this) => Promise<T> | T): Promise<T> {
    const working = (async () => work(this))();
    this.#lease.work = working;
    return working;
  }

  /** Forwards the caller's cancellation to the work. */
  interrupt(reason: unknown): void {
    this.#lease.renewer.interrupt(reason);
  }

  async saveCheckpoint(checkpoint: Bytes, options: CallOptions = {}): Promise<void> {
    checkOptions("saveCheckpoint", options, CALL_OPTIONS);
    this.#isUsed = true;
    this.#checkpoints += 1n;
    const message = create(RenewClaimRequestSchema, {
      ...this.#name,
      lease: this.#lease.lease.lease,
      checkpoint: bytes(checkpoint, "checkpoint"),
      checkpointSequence: this.#checkpoints,
    });
    const renewal = parseRenewal(await this.#context.rpc.call(renewClaim, message, options), this.key);
    if (!("leaseLeft" in renewal)) {
      throw this.#lost(renewal);
    }
  }

  downstreamKey(name: string): string {
    if (!this.#context.rpc.settings.isTenantConfigured) {
      throw invalid(
        "tenant",
        'required by downstreamKey, whose value depends on it. To keep the current values, add tenant: "" to the ' +
          'settings, or set CLAIMLOCK_TENANT="" if the client reads the environment',
      );
    }
    this.#isUsed = true;
    return downstreamKey(this.#name.tenant, this.#name.scope, this.key, name);
  }

  reference(name: string): string {
    this.#isUsed = true;
    return this.#steps.reference(name);
  }

  async once<D extends Database, T>(
    transaction: D,
    name: string,
    work: (transaction: D) => PromiseLike<T> | T,
    options?: TransactionOptions & Parsing<T>,
  ): Promise<T> {
    this.#checkNotCompleting();
    return this.#steps.once(transaction, name, work, options);
  }

  async callOnce<T>(database: Database, name: string, call: ExternalCall<T>): Promise<T> {
    this.#checkNotCompleting();
    return this.#steps.callOnce(database, name, call);
  }

  /** For `Resumable.run`, which may belong to another copy of this package. */
  async runFunction<T>(name: string, body: FunctionBody<T>): Promise<T> {
    this.#checkNotCompleting();
    return this.#steps.runFunction(name, body);
  }

  /** Created on first use, because most claims have no steps. */
  get #steps(): StepRunner {
    this.#runner ??= new StepRunner({
      step: {
        version: SCHEMA_VERSION,
        claim: Buffer.from(this.#granted.identity ?? []).toString("hex"),
        request: Buffer.from(this.#granted.requestDigest ?? []).toString("hex"),
        attempt: randomUUID(),
        scope: this.#name.scope,
        key: this.#name.key,
        lease_ms: Math.ceil(this.#lease.renewer.lease),
        retention_ms: Math.ceil(this.#retention),
      },
      isRetry: this.attempt > 1,
      lateWrites: this.#context.lateWrites,
      checkLease: () => {
        const loss = this.#lease.renewer.whyNotHeld();
        if (loss !== undefined) {
          throw loss;
        }
      },
      onPending: (error) => this.onPending?.(error),
    });
    return this.#runner;
  }

  /** No step starts after the check in {@link complete}, so that check also covers every retry of the completion. */
  #checkNotCompleting(): void {
    if (this.#completions > 0) {
      throw new LeaseLost("COMPLETED", `${describeClaim(this.key)} already has its result: run every step before that`);
    }
  }

  /** Returns the step failure that prevents completion. `cause` is the error, if any, with which the work has ended. */
  unresolved(cause?: unknown): Unresolved | undefined {
    return this.#abandonedWith ?? this.#runner?.unresolved(cause);
  }

  /** Prevents completion if the transaction of a `once` is open at this moment. */
  checkTransactions(): Promise<void> | undefined {
    return this.#runner?.checkTransactions();
  }

  async complete(response?: StoredResponse, options: CompleteOptions = {}): Promise<void> {
    while (this.#runner?.hasTransactions) {
      await this.checkTransactions();
    }
    const unresolved = this.unresolved();
    if (unresolved !== undefined) {
      const { timeout, signal } = options;
      // If this fails, the lease expires.
      await this.abandon("unknown", "a step is unresolved", { timeout, signal }).catch(() => {});
      throw unresolved.error;
    }
    this.#completions += 1;
    const { background } = this.#context;
    // Record that the work finished first, in case encoding the response or options throws.
    this.#result = this.#completion();
    if (!this.#isSettled) {
      background.defer(this.#retryCompletion);
    }
    checkOptions("complete", options, COMPLETE_OPTIONS, ["keepsAlive"]);
    this.#result = this.#completion(response, options);
    const storing = this.#store(this.#result, options);
    // Makes `close()` wait for the call.
    background.run(() => storing);
    await storing;
  }

  #completion(response?: StoredResponse, options?: CompleteOptions): CompleteRequest {
    const { tenant, scope, key, claimToken } = this.#name;
    return {
      $typeName: "claimlock.v1.CompleteRequest",
      tenant,
      scope,
      key,
      claimToken,
      receipt: this.#granted.receipt,
      response: response ? storedResponseToWire(this.#storable(response)) : undefined,
      retention: toWire(options?.retention, "retention"),
      responseRetention: toWire(options?.responseRetention, "responseRetention"),
    };
  }

  async #store(result: CompleteRequest, options: CallOptions = {}): Promise<void> {
    const { renewer } = this.#lease;
    renewer.isCompleting = true;
    const { outcome } = await this.#context.rpc.call(complete, result, options);
    renewer.isCompleting = false;
    switch (outcome.case) {
      case "completed":
        renewer.isAccountedFor = true;
        this.#settle();
        return;
      case "lost":
        // After an earlier call, the stored response may be that call's.
        if (outcome.value.completedByHolder && this.#completions === 1) {
          this.#settle();
          return;
        }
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
          return this.#store(this.#completion());
        });
      }
    } finally {
      this.leave();
    }
  };

  /**
   * Retries a failed completion in the background, and once more on `close()`. It stops renewing, because a held lease
   * would keep a script from exiting. An expired claim can be completed until it is taken over.
   */
  leaveAndCompleteLater(result = this.#result): void {
    const { background } = this.#context;
    this.leave();
    if (result === undefined) {
      return;
    }
    this.#result = result;
    if (!this.isClientClosing) {
      background.defer(this.#retryCompletion);
    }
    const { response, retention, responseRetention } = result;
    void completeLater(this, response && storedResponseFromWire(response), {
      retention: retention && fromWire(retention),
      responseRetention: responseRetention && fromWire(responseRetention),
    }).finally(() => {
      if (!this.isClientClosing) {
        background.cancelDeferred(this.#retryCompletion);
      }
    });
  }

  async abandon(effect: Effect, reason = "", options: AbandonOptions = {}): Promise<void> {
    checkOptions("abandon", options, ["keepCheckpoint", ...CALL_OPTIONS]);
    const { keepCheckpoint = false } = options;
    const message = create(AbandonRequestSchema, {
      ...this.#name,
      effect: EFFECTS[effect],
      keepCheckpoint,
      reason,
    });
    this.#abandonedWith = this.unresolved();
    if (this.#abandonedWith !== undefined) {
      // Freeing the key after a mismatch lets the original request be retried.
      const isFreed = this.#abandonedWith.isOnlyMismatch && !this.#isUsed;
      message.effect = isFreed ? AbandonEffect.NONE : AbandonEffect.UNKNOWN;
      message.keepCheckpoint = isFreed && this.checkpoint.length > 0;
    }
    // Signal running work before the call, after which another caller may hold the claim.
    this.#lease.renewer.giveUp(
      new LeaseLost("RELEASED", `${describeClaim(this.key)} was abandoned by this process; stop the work`),
    );
    this.#settle();
    const { outcome } = await this.#context.rpc.call(abandon, message, options);
    switch (outcome.case) {
      case "abandoned":
        this.#lease.renewer.isAccountedFor = true;
        return;
      case "lost":
        throw this.#lost(toLeaseLost(outcome.value, describeClaim(this.key)));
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
      const result = this.#result;
      this.#context.background.run(() => this.#retryCompletion().catch(() => this.leaveAndCompleteLater(result)));
    } else {
      // If this fails, the lease expires.
      await this.abandon("unknown", "holder stopped before completing the work").catch(() => {});
    }
  }

  #lost(loss: LeaseLost): LeaseLost {
    const { renewer } = this.#lease;
    renewer.giveUp(loss);
    renewer.record(loss);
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

type ClaimName = Pick<AbandonRequest, "tenant" | "scope" | "key" | "claimToken">;

function nameOf({ tenant, scope, key, claimToken }: WireClaimRequest): ClaimName {
  return { tenant, scope, key, claimToken };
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
