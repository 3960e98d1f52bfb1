import type { Unresolved } from "../effects/steps.js";
import { ClaimlockError, InFlight, LeaseLost, Mismatch } from "../errors.js";
import type { HeldClaim } from "../idempotency/claim.js";
import { completeLater } from "../idempotency/completion-retry.js";
import { effectOfFailure } from "../idempotency/effect.js";
import { claimRequest } from "../transport/wire.js";
import { type CallOptions, type Claim, type ClaimRequest, type Effect, StoredResponse } from "../types.js";
import { sleep } from "../util/time.js";
import type { CapturedResponse, Verdict } from "./capture.js";
import { CircuitBreaker } from "./circuit-breaker.js";
import type { Guard, IncomingRequest } from "./guard.js";
import { storedHeaders } from "./headers.js";
import { type KeyedRequest, REFERENCE_STATUS } from "./keyed-request.js";
import { type IdempotencyHandle, isStoredByDefault, type ResolvedOptions } from "./options.js";
import { type LateOutcome, Overrun, TIMEOUT_STATUSES } from "./overrun.js";
import { type Reads, watchReads } from "./read-watch.js";
import { recordRedirect, routingRedirect } from "./redirect.js";

/** How long an unstored response waits for the Abandon call before it is sent anyway. */
const ABANDON_TIMEOUT = 2_000;
/** Statuses with which authentication and rate limiters refuse a request. A handler may also pass them on from a provider. */
const REFUSALS: ReadonlySet<number> = new Set([401, 429]);

/** An execution as an inner layer of the middleware sees it. */
export type OuterExecution = Pick<
  Execution<never>,
  "handle" | "failOpen" | "holds" | "join" | "reject" | "watchRouter" | "enterBody"
>;

export interface ResponseOrigin {
  /** Whether the response may be an error caused by a truncated request body. */
  readonly isRequestTruncated: boolean;
  /** Whether the response was written from the handler's async context. */
  readonly isFromHandler: boolean;
  /** Whether the handler wrote the response itself, although a timeout may have fired. */
  readonly ignoresTimeout?: boolean;
}

/** One run of a handler under a claim. Completes or abandons the claim depending on the response. */
export class Execution<R> {
  readonly #guard: Guard<R>;
  readonly #keyed: KeyedRequest<R>;
  /** A mocked client's claim lacks the internal members. */
  readonly #claim: Claim & Partial<Pick<HeldClaim, "unresolved" | "onPending" | "runFunction" | "checkTransactions">>;
  readonly #acceptEncoding: readonly string[];
  readonly #url: string;
  readonly #routers: IncomingRequest["isRouted"][];
  readonly #effectOf = effectOfFailure();
  #claimRequest: ClaimRequest;
  #failOpen: boolean;
  #hasDefaultStatuses: boolean;
  /** Whether the handler has saved a checkpoint, derived an ID or started a step, and so may have had an effect. */
  #isUsed = false;
  /** Code that precedes the handler may have read the key or fencing token for work of its own. */
  readonly #reads: Reads;
  #isRejected = false;
  /** Stays `unobserved` unless the adapter intercepts the call of the handler. */
  #entry: "unobserved" | "pending" | "entered" | "forbidden" = "unobserved";
  #isBodyEntered = false;
  #error: { readonly thrown: unknown } | undefined;
  /** The handler's promise, if the framework exposes it. */
  #work: Promise<unknown> | undefined;
  #isWorking = false;
  #isTimedOut = false;
  #overrun: Overrun | undefined;

  constructor(guard: Guard<R>, keyed: KeyedRequest<R>, request: ClaimRequest, claim: Claim, incoming: IncomingRequest) {
    this.#guard = guard;
    this.#keyed = keyed;
    this.#claimRequest = request;
    this.#claim = claim;
    this.#acceptEncoding = incoming.header("accept-encoding");
    this.#url = incoming.url;
    this.#routers = [incoming.isRouted];
    this.#failOpen = guard.options.failOpen;
    this.#hasDefaultStatuses = guard.options.hasDefaultStatuses;
    claim.saveCheckpoint = this.#tracked(claim.saveCheckpoint);
    claim.downstreamKey = this.#tracked(claim.downstreamKey);
    claim.reference = this.#tracked(claim.reference);
    claim.once = this.#tracked(claim.once);
    claim.callOnce = this.#tracked(claim.callOnce);
    if (this.#claim.runFunction !== undefined) {
      this.#claim.runFunction = this.#tracked(this.#claim.runFunction) as HeldClaim["runFunction"];
    }
    this.#claim.onPending = (error) => guard.callHook(guard.options.onStoreError, keyed, "in-flight", error);
    this.#reads = watchReads(claim);
  }

  #tracked<A extends unknown[], T>(method: (...args: A) => T): (...args: A) => T {
    return (...args) => {
      this.#checkNotEnded();
      this.#isUsed = true;
      return method.apply(this.#claim, args);
    };
  }

  /** Whether every layer so far fails open. */
  get failOpen(): boolean {
    return this.#failOpen;
  }

  holds({ key, scope }: KeyedRequest<unknown>): boolean {
    return key === this.#keyed.key && scope === this.#keyed.scope;
  }

  /**
   * Applies an inner layer's stricter settings. Returns false if the claim is no longer held.
   *
   * @throws ClaimlockError if the policy could not be changed on the server.
   */
  async join(inner: Pick<ResolvedOptions<never>, "failOpen" | "hasDefaultStatuses" | "onLeaseOver">): Promise<boolean> {
    this.#failOpen &&= inner.failOpen;
    this.#hasDefaultStatuses &&= inner.hasDefaultStatuses;
    if (inner.onLeaseOver === "takeOver" || this.#claimRequest.onLeaseOver === "markUncertain") {
      return true;
    }
    return await this.#tightenPolicy();
  }

  /** Repeating Claim with the same token stores the policy, so it also applies if this process is killed. */
  async #tightenPolicy(): Promise<boolean> {
    this.#claimRequest = { ...this.#claimRequest, onLeaseOver: "markUncertain" };
    const { client } = this.#guard;
    const options: CallOptions & { isGranted: true } = { isGranted: true };
    const upgrade = () => client.claim(claimRequest(this.#claimRequest, "", this.#claim.token), options);
    const { outcome } = await CircuitBreaker.of(client).call(this.#failOpen, upgrade);
    return outcome.case === "claimed";
  }

  /** An inner layer responds instead of the handler. Its response must not be stored. */
  reject(): void {
    this.#isRejected = true;
  }

  get handle(): IdempotencyHandle {
    return this.#claim;
  }

  /** Records a handler error. The framework writes the error response. */
  failed(error: unknown): void {
    this.#error ??= { thrown: error };
  }

  /** Records that the handler ended with an error, if other code has responded in its place. */
  failedLate(error: unknown): void {
    this.#overrun?.failed(error, this.#effectOf(error));
  }

  /** Adds an inner layer's view of whether a handler has started. */
  watchRouter(isRouted: IncomingRequest["isRouted"]): void {
    this.#routers.push(isRouted);
  }

  /** Declares that the handler cannot start without a call of {@link enter}. */
  expectEntry(): void {
    if (this.#entry === "unobserved") {
      this.#entry = "pending";
    }
  }

  /** Records the handler's start. Throws if the claim was abandoned first, as after a timeout during validation. */
  enter(): void {
    this.#checkNotEnded();
    this.#entry = "entered";
  }

  /** Records that the handler's own code has started, and not merely a function that may be a rate limiter or contain one. */
  enterBody(): void {
    this.#isBodyEntered = true;
  }

  #checkNotEnded(): void {
    if (this.#entry === "forbidden") {
      throw new LeaseLost("RELEASED", "the request ended before its handler started");
    }
  }

  /** Treats the handler as running until `work` settles. */
  trackHandler(work: Promise<unknown>): void {
    this.#work = work;
    this.#isWorking = true;
    const done = () => this.handlerEnded(work);
    work.then(done, done);
  }

  handlerEnded(work: Promise<unknown>): void {
    this.#isWorking &&= this.#work !== work;
  }

  /** Records that a timeout has fired, so that the next failure is not taken for the handler's. */
  timedOut(): void {
    this.#isTimedOut = true;
  }

  /** Whether other code has responded in the handler's place. */
  get isOverrun(): boolean {
    return this.#overrun !== undefined;
  }

  /** Keeps the claim until the handler ends, although the caller has received `status`. */
  awaitHandler(status: number): void {
    const isTimeout = this.#isTimedOut || TIMEOUT_STATUSES.has(status);
    this.#error = undefined;
    this.#overrun ??= new Overrun(status, (outcome) => void this.#abandonLate(outcome, isTimeout));
    if (this.#work !== undefined) {
      this.#overrun.follow(this.#work, this.#effectOf, this.#isTimedOut);
    }
  }

  /** Abandons the claim of a handler that was never called. */
  async notStarted(reason: string): Promise<void> {
    await this.#abandon("none", reason, { keepCheckpoint: true });
  }

  /** Abandons the claim after an incomplete response, once the handler has stopped. */
  onAbort(handlerStopped: boolean): void {
    if (this.#overrun !== undefined) {
      this.#overrun.end("uncaptured");
    } else if ((this.#isWorking || this.#isTimedOut) && this.#entry !== "pending" && !handlerStopped) {
      this.awaitHandler(0);
    } else {
      void this.#abandon(this.#effect, "response was incomplete");
    }
  }

  /** Completes or abandons the claim, and decides which response to send. Never rejects. */
  async onResponse(
    response: CapturedResponse,
    { isRequestTruncated, isFromHandler, ignoresTimeout }: ResponseOrigin,
  ): Promise<Verdict> {
    const isTimeout = this.#isTimedOut && (!ignoresTimeout || TIMEOUT_STATUSES.has(response.status));
    const isStillRunning = this.#overrun === undefined && this.#isWorking && !isFromHandler;
    if (this.#overrun !== undefined) {
      if (!this.#overrun.accept(response.status)) {
        return "send";
      }
    } else if (isTimeout && this.#entry !== "pending" && !this.#isRejected && !this.#isFinal(response.status)) {
      this.awaitHandler(response.status);
      return "send";
    }
    const unresolved = this.#claim.unresolved?.();
    if (unresolved !== undefined) {
      if (isStillRunning) {
        this.awaitHandler(response.status);
      } else {
        await this.#abandon("unknown", "a step is unresolved");
      }
      return await this.#unresolvedVerdict(unresolved, response.status);
    }
    const isFailure = this.#error !== undefined && (response.status >= 500 || this.#effect === "none");
    const hasStarted = this.#entry === "entered" || this.#routers.some((isRouted) => isRouted?.());
    const redirect = this.#hasDefaultStatuses && !hasStarted ? routingRedirect(response, this.#url) : undefined;
    const isRefusal = this.#hasDefaultStatuses && REFUSALS.has(response.status) && !isStillRunning;
    if (isRefusal && this.#isBodyEntered && !this.#isUsed) {
      await this.#abandon(this.#effect, `the handler responded with status ${response.status}`);
      return "send";
    }
    const failedBeforeEntry =
      this.#entry === "pending" &&
      !this.#reads.isRead &&
      (response.status >= 400 || isFailure) &&
      (this.#hasDefaultStatuses || isFailure || !this.#stores(response.status));
    if ((isRefusal || redirect !== undefined || failedBeforeEntry || this.#isRejected) && !this.#isUsed) {
      // Without a checkpoint the fingerprint is dropped too, so the key can be used at a redirect's target.
      await this.#abandon("none", `refused with status ${response.status}`, {
        keepCheckpoint: this.#claim.checkpoint.length > 0,
      });
      if (redirect?.record !== undefined) {
        const { client, options } = this.#guard;
        await recordRedirect(client, this.#claimRequest, redirect.record, options.responseRetention);
      }
      return "send";
    }
    if (isFailure || isRequestTruncated || this.#isRejected || !this.#stores(response.status)) {
      if (isStillRunning) {
        // Other code, such as a timeout, responded. Keep the claim so that a retry cannot run concurrently.
        this.awaitHandler(response.status);
        return "send";
      }
      const reason = this.#error === undefined ? `status ${response.status}` : `threw ${nameOf(this.#error.thrown)}`;
      await this.#abandon(this.#effect, reason);
      return "send";
    }
    // Before any `await`, after which a handler that responds within its transaction may already be rolling back.
    await this.#claim.checkTransactions?.();
    const record = await this.#record(response);
    try {
      await this.#complete(this.#claim, record);
      return "send";
    } catch (error) {
      // A step may have started while the record was built.
      const late = this.#claim.unresolved?.();
      if (late !== undefined) {
        return await this.#unresolvedVerdict(late, response.status);
      }
      const verdict =
        error instanceof LeaseLost ? await this.#lost(error, record) : this.#notStored(this.#claim, record, error);
      return verdict === "send"
        ? verdict
        : await this.#guard.render(verdict, this.#keyed.request, this.#acceptEncoding);
    }
  }

  /** Replaces a response that the caller could mistake for the outcome of the step. */
  async #unresolvedVerdict({ error }: Unresolved, status: number): Promise<Verdict> {
    const isConflict = error instanceof InFlight || error instanceof Mismatch || error instanceof LeaseLost;
    if (!isConflict && status >= 500) {
      return "send";
    }
    const guard = this.#guard;
    if (!isConflict) {
      // The 409 would otherwise hide a database or usage error.
      guard.storeError(this.#keyed, "in-flight", error);
    }
    const problem = error instanceof Mismatch ? guard.mismatch(this.#keyed) : guard.inFlight(this.#keyed, 1000);
    return await guard.render(problem, this.#keyed.request);
  }

  #isFinal(status: number): boolean {
    return isStoredByDefault(status) && this.#stores(status);
  }

  #stores(status: number): boolean {
    try {
      return this.#guard.options.stores(status);
    } catch (error) {
      // The `storedStatuses` callback threw, but the work has already run.
      this.#guard.storeError(this.#keyed, "misconfigured", error);
      return isStoredByDefault(status);
    }
  }

  get #effect(): Effect {
    return this.#effectOf(this.#error?.thrown);
  }

  async #complete(claim: Claim, record: StoredResponse | undefined): Promise<void> {
    const { responseRetention } = this.#guard.options;
    try {
      await claim.complete(record, record === undefined ? {} : { responseRetention });
    } catch (error) {
      if (!(error instanceof ClaimlockError) || error.kind !== "INVALID" || !record || this.#claim.unresolved?.()) {
        throw error;
      }
      // The response exceeds the server's limits. Complete the claim without it.
      this.#guard.storeError(this.#keyed, "response-gone", error);
      await claim.complete();
    }
  }

  /** The record to store, or undefined to complete the claim without a response. */
  async #record({ status, headers, body }: CapturedResponse): Promise<StoredResponse | undefined> {
    const { storeAs, responseHeaders } = this.#guard.options;
    try {
      if (storeAs !== undefined) {
        const reference = await storeAs({ status, headers, body }, this.#keyed.request);
        const json = JSON.stringify(reference);
        if (json === undefined) {
          throw new TypeError("storeAs must return a JSON-serializable value");
        }
        return new StoredResponse(REFERENCE_STATUS, json);
      }
      return body && new StoredResponse(status, body, storedHeaders(headers, responseHeaders));
    } catch (error) {
      // An option callback threw. The work has already run, so still send its response.
      this.#guard.storeError(this.#keyed, "response-gone", error);
      return undefined;
    }
  }

  #notStored(claim: Claim, record: StoredResponse | undefined, error: unknown): Verdict {
    const { options } = this.#guard;
    this.#guard.storeError(this.#keyed, "not-stored", error);
    void completeLater(claim, record, { responseRetention: options.responseRetention });
    if (this.#failOpen) {
      return "send";
    }
    const detail = "The request was processed, but its result is not stored yet. Retry with the same key.";
    const retryAfter = error instanceof ClaimlockError ? error.retryAfter : undefined;
    return this.#guard.problem("not-stored", detail, retryAfter ?? 1000);
  }

  /** Handles a lost claim by replaying the new holder's response, if there is one. */
  async #lost(loss: LeaseLost, record: StoredResponse | undefined): Promise<Verdict> {
    const guard = this.#guard;
    guard.claimLost(this.#keyed, loss);
    try {
      // The work is done, so this call must not be shed. Any wait exempts it, even one too short to be sent.
      const attempt = await guard.client.begin({ ...this.#claimRequest, token: this.#claim.token, wait: 1 });
      if (attempt.outcome === "replay" && attempt.response !== undefined) {
        return await guard.replay(this.#keyed, attempt.response);
      }
      if (attempt.outcome === "claimed") {
        // The server has no record of the key, so there is no competing result. Store this one.
        return await this.#completeReclaimed(attempt.claim, record);
      }
    } catch (error) {
      guard.storeError(this.#keyed, "lost", error);
    }
    return guard.lost();
  }

  async #completeReclaimed(claim: Claim, record: StoredResponse | undefined): Promise<Verdict> {
    try {
      await this.#complete(claim, record);
      return "send";
    } catch (error) {
      return error instanceof LeaseLost ? this.#guard.lost() : this.#notStored(claim, record, error);
    }
  }

  async #abandonLate(outcome: LateOutcome, isTimeout: boolean): Promise<void> {
    // After an unresolved step, a retry is safe, and is what resolves it.
    let mustBlock = outcome === "uncaptured" && isTimeout && this.#claim.unresolved?.() === undefined;
    while (mustBlock) {
      try {
        await this.#tightenPolicy();
        mustBlock = false;
      } catch (error) {
        this.#guard.storeError(this.#keyed, "unavailable", error);
        await sleep(1000);
        mustBlock = !this.#claim.signal.aborted;
      }
    }
    await this.#abandon(outcome === "none" ? "none" : "unknown", "response ended before the handler finished");
  }

  async #abandon(effect: Effect, reason: string, options: { keepCheckpoint?: boolean } = {}): Promise<void> {
    this.#entry = this.#entry === "pending" ? "forbidden" : this.#entry;
    const abandoned = this.#claim.abandon(effect, reason, options).catch((error: unknown) => {
      // A lost claim needs no abandoning. After any other failure, the lease expires.
      if (!(error instanceof LeaseLost)) {
        this.#guard.storeError(this.#keyed, "unavailable", error);
      }
    });
    let timer: NodeJS.Timeout | undefined;
    await Promise.race([abandoned, new Promise<void>((resolve) => (timer = setTimeout(resolve, ABANDON_TIMEOUT)))]);
    clearTimeout(timer);
  }
}

function nameOf(thrown: unknown): string {
  return thrown instanceof Error ? thrown.name : typeof thrown;
}
