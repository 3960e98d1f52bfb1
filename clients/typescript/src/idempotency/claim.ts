import { create } from "@bufbuild/protobuf";
import { type Context, giveUp, timeLeft } from "../context.js";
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
import { Member } from "../lease/keep-alive.js";
import { askOrGiveUp, DEFAULT_LEASE, isStale, sinceGranted, Waiting } from "../lease/pending-grant.js";
import type { Renewal } from "../lease/renewer.js";
import { newToken } from "../lease/tokens.js";
import { lossOf, unknownOutcome } from "../transport/failure.js";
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

/** What asking for a claim came to, with the claim as it is inside of here. */
export type OwnAttempt = Exclude<Attempt, { outcome: "claimed" }> | { outcome: "claimed"; claim: HeldClaim };

export async function begin(context: Context, request: ClaimRequest): Promise<OwnAttempt> {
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

async function claimOnce(context: Context, request: ClaimRequest): Promise<OwnAttempt> {
  const { caller, background } = context;
  const isTokenOurs = !request.token;
  const message = claimRequest(request, caller.settings.tenant, request.token || newToken());
  const unheard = create(AbandonRequestSchema, {
    ...nameOf(message),
    effect: AbandonEffect.NONE,
    keepCheckpoint: true,
    reason: "its caller gave up before it heard of the claim",
  });
  return askOrGiveUp(
    background,
    isTokenOurs,
    () => ask(context, request, message),
    () => caller.call(abandon, unheard),
  );
}

async function ask(context: Context, request: ClaimRequest, message: WireClaimRequest): Promise<OwnAttempt> {
  const { timeout, signal, wait, endOnClose = false } = request;
  const waiting = Waiting.forAtMost(wait);
  let first: WireClaimed | undefined;
  for (;;) {
    const asking = { ...message, wait: waiting.ofACall() };
    const sent = now();
    const { outcome } = await sinceGranted(first, context.caller.call(claim, asking, { timeout, signal }));
    if (outcome.case === "claimed") {
      const { leaseLeft } = outcome.value;
      if (first === undefined && isStale(sent, 0, fromWire(leaseLeft))) {
        first = outcome.value;
        continue;
      }
      const granted = first === undefined ? outcome.value : { ...first, leaseLeft };
      return { outcome: "claimed", claim: new HeldClaim(context, message, endOnClose, granted, sent) };
    }
    if (outcome.case !== "inFlight" || waiting.isOver) {
      return refusal(outcome, message.key);
    }
    await waiting.pause(outcome.value.retryAfter, signal);
  }
}

function refusal(outcome: Exclude<ClaimResponse["outcome"], { case: "claimed" }>, key: string): OwnAttempt {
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
      return { outcome: "lost", loss: lossOf(outcome.value, described(key)) };
    default:
      throw unknownOutcome("Claim");
  }
}

/** A claim that is held. */
export class HeldClaim implements Claim {
  readonly #context: Context;
  readonly #message: WireClaimRequest;
  readonly #granted: WireClaimed;
  readonly #member: Member;
  #checkpoints: bigint;
  #isSettled = false;
  /** What is to be stored of the work, once that is done. */
  #result: CompleteRequest | undefined;

  constructor(context: Context, message: WireClaimRequest, endOnClose: boolean, granted: WireClaimed, sent: number) {
    this.#context = context;
    // What was asked for may be large, and the claim be held for long.
    this.#message = { ...message, request: { case: undefined }, claimToken: granted.claimToken };
    this.#granted = granted;
    // Where its token held it before, checkpoints may have been saved that are not counted here: these come after them.
    this.#checkpoints = granted.alreadyHeld ? BigInt(Date.now()) : 0n;
    const { scope, key, lease } = message;
    const name = nameOf(this.#message);
    const { tenant, claimToken } = name;
    this.#member = new Member(
      context.keepAlive,
      {
        what: described(key),
        reference: create(LeaseRefSchema, { tenant, kind: { case: "claim", value: { scope, key, claimToken } } }),
        lease,
        endOnClose: endOnClose ? { delay: 0 } : undefined,
      },
      {
        what: described(key),
        lease: lease === undefined ? DEFAULT_LEASE : fromWire(lease),
        until: sent + fromWire(granted.leaseLeft),
        goesOnAfterItsTime: true,
        atOnce: endOnClose,
      },
      async (limit, signal) => {
        const renewal = create(RenewClaimRequestSchema, { ...name, lease });
        return renewalIn(await context.caller.call(renewClaim, renewal, { timeout: timeLeft(limit), signal }), key);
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
    return this.#member.kept.signal;
  }

  /** Tells the work that its caller gave up. */
  interrupt(reason: unknown): void {
    this.#member.kept.interrupt(reason);
  }

  async saveCheckpoint(checkpoint: Bytes, options: CallOptions = {}): Promise<void> {
    this.#checkpoints += 1n;
    const message = create(RenewClaimRequestSchema, {
      ...nameOf(this.#message),
      lease: this.#message.lease,
      checkpoint: bytes(checkpoint, "checkpoint"),
      checkpointSequence: this.#checkpoints,
    });
    const renewal = renewalIn(await this.#context.caller.call(renewClaim, message, options), this.key);
    if (!("leaseLeft" in renewal)) {
      throw this.#lost(renewal);
    }
  }

  downstreamKey(name: string): string {
    return downstreamKey(this.#message.tenant, this.#message.scope, this.key, name);
  }

  async complete(response?: StoredResponse, options: CompleteOptions = {}): Promise<void> {
    const { retention, responseRetention, ...how } = options;
    const { background } = this.#context;
    const done = create(CompleteRequestSchema, { ...nameOf(this.#message), receipt: this.#granted.receipt });
    // The work is done, whatever becomes of this call, and even if no message can be made of the rest.
    this.#result = done;
    if (!this.#isSettled) {
      background.owe(this.#storeAtLast);
    }
    this.#result = {
      ...done,
      response: response && storedResponseToWire(response),
      retention: toWire(retention, "retention"),
      responseRetention: toWire(responseRetention, "responseRetention"),
    };
    const storing = this.#store(this.#result, how);
    // A client that is closed meanwhile waits for it.
    background.run(() => storing);
    await storing;
  }

  async #store(result: CompleteRequest, how: CallOptions = {}): Promise<void> {
    const { outcome } = await this.#context.caller.call(complete, result, how);
    switch (outcome.case) {
      case "completed":
        this.#settled();
        return;
      case "lost":
        throw this.#lost(lossOf(outcome.value, described(this.key)));
      default:
        throw unknownOutcome("Complete");
    }
  }

  /** Stores a result that could not be stored when it was there, or at least that there is one, and lets go of the claim. */
  readonly #storeAtLast = async (): Promise<void> => {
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
    const { keepCheckpoint = false, ...how } = options;
    const message = create(AbandonRequestSchema, {
      ...nameOf(this.#message),
      effect: EFFECTS[effect],
      keepCheckpoint,
      reason,
    });
    // Whatever becomes of it: this token is not to do the work any more. Whoever still does is told before anybody else can have it.
    this.#member.kept.lose(
      new LeaseLost("RELEASED", `${described(this.key)} is lost: it was given up here: stop the work`),
    );
    this.#settled();
    const { outcome } = await this.#context.caller.call(abandon, message, how);
    switch (outcome.case) {
      case "abandoned":
        return;
      case "lost":
        throw lossOf(outcome.value, described(this.key));
      default:
        throw unknownOutcome("Abandon");
    }
  }

  /** Abandons it without anybody waiting. */
  abandonInBackground(effect: Effect, reason: string, options: AbandonOptions = {}): void {
    this.#context.background.run(() => this.abandon(effect, reason, options));
  }

  leave(): void {
    this.#settled();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    if (this.#isSettled) {
      return;
    }
    if (this.#result !== undefined) {
      // Its work is not to be done again because nobody waited for the service to answer.
      this.#context.background.settle(this.#storeAtLast);
      this.#context.background.run(this.#storeAtLast);
    } else {
      // What does not get through is bounded by the lease.
      await this.abandon("unknown", "its holder gave up in mid-work").catch(() => {});
    }
  }

  #lost(loss: LeaseLost): LeaseLost {
    this.#member.kept.lose(loss);
    this.#settled();
    return loss;
  }

  #settled(): void {
    if (!this.#isSettled) {
      this.#isSettled = true;
      this.#result = undefined;
      this.#context.background.settle(this.#storeAtLast);
      this.#member.kept.stop();
      giveUp(this.#context, this.#member);
    }
  }
}

function described(key: string): string {
  return `the claim of the key ${JSON.stringify(key)}`;
}

function nameOf({ tenant, scope, key, claimToken }: WireClaimRequest) {
  return { tenant, scope, key, claimToken } satisfies Partial<AbandonRequest>;
}

function renewalIn({ outcome }: RenewClaimResponse, key: string): Renewal {
  switch (outcome.case) {
    case "renewed":
      return { leaseLeft: fromWire(outcome.value.leaseLeft) };
    case "lost":
      return lossOf(outcome.value, described(key));
    default:
      throw unknownOutcome("RenewClaim");
  }
}
