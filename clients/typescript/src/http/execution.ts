import { ClaimlockError, LeaseLost, NoEffect } from "../errors.js";
import { claimRequest } from "../transport/wire.js";
import { type Claim, type ClaimRequest, type Effect, StoredResponse } from "../types.js";
import { LONGEST_UNHEARD, type Verdict, type Written } from "./capture.js";
import { CircuitBreaker } from "./circuit-breaker.js";
import { completeLater } from "./completion-retry.js";
import type { Guard } from "./guard.js";
import { storedHeaders } from "./headers.js";
import { REFERENCE, type Subject } from "./keyed-request.js";
import { type IdempotencyHandle, isStoredByDefault, type Options } from "./options.js";

/** So long a response that is not stored waits for its claim to be abandoned, before it is sent all the same. */
const ABANDONING = 2_000;
/** Statuses with which authentication, rate limiters and routers refuse a request before any work is done. */
const REFUSALS: ReadonlySet<number> = new Set([307, 308, 401, 429]);

/** An execution as an inner layer of the middleware sees it. */
export type OuterExecution = Pick<Execution<never>, "handle" | "failOpen" | "holds" | "join" | "reject">;

/** What is known of a response, beside what is in it. */
export interface Origin {
  /** Whether it may be the answer to a request that was cut off. */
  readonly isSuspect: boolean;
  /** Whether the handler wrote it, as far as can be seen. */
  readonly isOfHandler: boolean;
}

/** A request whose handler works under a claim: what becomes of the response. */
export class Execution<R> {
  readonly #guard: Guard<R>;
  readonly #subject: Subject<R>;
  readonly #claim: Claim;
  readonly #acceptEncoding: readonly string[];
  #asked: ClaimRequest;
  #failOpen: boolean;
  #hasDefaultStatuses: boolean;
  /** Whether the handler has saved a checkpoint or derived a downstream key, and so may have had an effect. */
  #isUsed = false;
  #isRejected = false;
  #error: { readonly thrown: unknown } | undefined;
  /** The handler, until it is done, where its framework tells when that is. */
  #work: Promise<unknown> | undefined;

  constructor(
    guard: Guard<R>,
    subject: Subject<R>,
    asked: ClaimRequest,
    claim: Claim,
    acceptEncoding: readonly string[],
  ) {
    this.#guard = guard;
    this.#subject = subject;
    this.#asked = asked;
    this.#claim = claim;
    this.#acceptEncoding = acceptEncoding;
    this.#failOpen = guard.options.failOpen;
    this.#hasDefaultStatuses = guard.options.hasDefaultStatuses;
    claim.saveCheckpoint = this.#tracked(claim.saveCheckpoint);
    claim.downstreamKey = this.#tracked(claim.downstreamKey);
  }

  #tracked<A extends unknown[], T>(method: (...args: A) => T): (...args: A) => T {
    return (...args) => {
      this.#isUsed = true;
      return method.apply(this.#claim, args);
    };
  }

  /** Whether every layer so far fails open. */
  get failOpen(): boolean {
    return this.#failOpen;
  }

  holds({ key, scope }: Subject<unknown>): boolean {
    return key === this.#subject.key && scope === this.#subject.scope;
  }

  /**
   * Applies an inner layer's stricter settings. Returns false if the claim is no longer held.
   *
   * @throws ClaimlockError if the policy could not be changed on the server.
   */
  async join(inner: Pick<Options<never>, "failOpen" | "hasDefaultStatuses" | "onLeaseOver">): Promise<boolean> {
    this.#failOpen &&= inner.failOpen;
    this.#hasDefaultStatuses &&= inner.hasDefaultStatuses;
    if (inner.onLeaseOver === "takeOver" || this.#asked.onLeaseOver === "markUncertain") {
      return true;
    }
    this.#asked = { ...this.#asked, onLeaseOver: "markUncertain" };
    // Repeating Claim with the same token stores the policy, so it also applies if this process is killed.
    const { client } = this.#guard;
    const upgrade = () => client.claim(claimRequest(this.#asked, "", this.#claim.token));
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

  /** The handler threw. Its framework answers in its place. */
  failed(error: unknown): void {
    this.#error ??= { thrown: error };
  }

  /** The handler works until this is settled. */
  works(work: Promise<unknown>): void {
    this.#work = work;
    const done = () => {
      this.#work = undefined;
    };
    work.then(done, done);
  }

  /** The handler was not called after all. */
  async notStarted(reason: string): Promise<void> {
    await this.#abandon("none", reason, { keepCheckpoint: true });
  }

  /** No whole response will come. `isOver` is set where the handler is taken to have stopped. */
  cutOff(isOver: boolean): void {
    if (this.#work !== undefined && !isOver) {
      void this.#abandonAfter(this.#work);
    } else {
      void this.#abandon(this.#effect, "no whole response was written");
    }
  }

  /** A whole response was written: what is to be sent. Never rejects. */
  async written(response: Written, { isSuspect, isOfHandler }: Origin): Promise<Verdict> {
    const isStillRunning = this.#work !== undefined && !isOfHandler;
    const isRefusal = this.#hasDefaultStatuses && REFUSALS.has(response.status) && !isStillRunning;
    if ((isRefusal || this.#isRejected) && !this.#isUsed) {
      // Without a checkpoint the fingerprint is dropped too, so the key can be used at a redirect's target.
      await this.#abandon("none", `refused with status ${response.status}`, {
        keepCheckpoint: this.#claim.checkpoint.length > 0,
      });
      return "send";
    }
    const isFailure = this.#error !== undefined && (response.status >= 500 || this.#effect === "none");
    if (isFailure || isSuspect || this.#isRejected || !this.#stores(response.status)) {
      if (this.#work !== undefined && !isOfHandler) {
        // A time limit, say: that tells nothing of the work, and nobody is to begin it again beside this one.
        void this.#abandonAfter(this.#work);
        return "send";
      }
      const reason = this.#error === undefined ? `status ${response.status}` : `threw ${nameOf(this.#error.thrown)}`;
      await this.#abandon(this.#effect, reason);
      return "send";
    }
    const record = await this.#record(response);
    try {
      await this.#complete(this.#claim, record);
      return "send";
    } catch (error) {
      const verdict =
        error instanceof LeaseLost ? await this.#lost(error, record) : this.#notStored(this.#claim, record, error);
      return verdict === "send"
        ? verdict
        : await this.#guard.render(verdict, this.#subject.request, this.#acceptEncoding);
    }
  }

  #stores(status: number): boolean {
    try {
      return this.#guard.options.stores(status);
    } catch (error) {
      // The application's own function. The work is done, whatever it throws.
      this.#guard.storeError(this.#subject, "misconfigured", error);
      return isStoredByDefault(status);
    }
  }

  get #effect(): Effect {
    return this.#error?.thrown instanceof NoEffect ? "none" : "unknown";
  }

  async #complete(claim: Claim, record: StoredResponse | undefined): Promise<void> {
    const { responseRetention } = this.#guard.options;
    try {
      await claim.complete(record, record === undefined ? {} : { responseRetention });
    } catch (error) {
      if (!(error instanceof ClaimlockError) || error.kind !== "INVALID" || record === undefined) {
        throw error;
      }
      // Over the service's own limits. That the work is done must be remembered all the same.
      this.#guard.storeError(this.#subject, "response-gone", error);
      await claim.complete();
    }
  }

  /** What is stored of a response; undefined where that is only that the work is done. */
  async #record({ status, headers, body }: Written): Promise<StoredResponse | undefined> {
    const { storeAs, responseHeaders } = this.#guard.options;
    try {
      if (storeAs !== undefined) {
        const reference = await storeAs({ status, headers, body }, this.#subject.request);
        const json = JSON.stringify(reference);
        if (json === undefined) {
          throw new TypeError("storeAs returned nothing that JSON has a form for");
        }
        return new StoredResponse(REFERENCE, json);
      }
      return body && new StoredResponse(status, body, storedHeaders(headers, responseHeaders));
    } catch (error) {
      // The application's own functions. The work is done, so its response goes out whatever they throw.
      this.#guard.storeError(this.#subject, "response-gone", error);
      return undefined;
    }
  }

  #notStored(claim: Claim, record: StoredResponse | undefined, error: unknown): Verdict {
    const { options } = this.#guard;
    this.#guard.storeError(this.#subject, "not-stored", error);
    void completeLater(claim, record, { responseRetention: options.responseRetention });
    if (this.#failOpen) {
      return "send";
    }
    const detail = "The request was done, but its result is not stored yet. Try again with the same key.";
    const retryAfter = error instanceof ClaimlockError ? error.retryAfter : undefined;
    return this.#guard.problem("not-stored", detail, retryAfter ?? 1000);
  }

  /** The claim is somebody else's: their response counts, if it is there already. */
  async #lost(loss: LeaseLost, record: StoredResponse | undefined): Promise<Verdict> {
    const guard = this.#guard;
    guard.claimLost(this.#subject, loss);
    try {
      const attempt = await guard.client.begin({ ...this.#asked, token: this.#claim.token, wait: 0 });
      if (attempt.outcome === "replay" && attempt.response !== undefined) {
        return await guard.replay(this.#subject, attempt.response);
      }
      if (attempt.outcome === "claimed") {
        // Nothing was known of the key any more, so nobody else did the work: this result counts.
        return await this.#completeAnew(attempt.claim, record);
      }
    } catch (error) {
      guard.storeError(this.#subject, "lost", error);
    }
    return guard.lost();
  }

  async #completeAnew(claim: Claim, record: StoredResponse | undefined): Promise<Verdict> {
    try {
      await this.#complete(claim, record);
      return "send";
    } catch (error) {
      return error instanceof LeaseLost ? this.#guard.lost() : this.#notStored(claim, record, error);
    }
  }

  async #abandonAfter(work: Promise<unknown>): Promise<void> {
    let timer: NodeJS.Timeout | undefined;
    const stopped = new Promise<void>((resolve) => {
      timer = setTimeout(resolve, LONGEST_UNHEARD).unref();
    });
    const effect = work.then(
      () => "unknown" as const,
      (error: unknown) => (error instanceof NoEffect ? "none" : "unknown"),
    );
    const known = await Promise.race([effect, stopped]);
    clearTimeout(timer);
    await this.#abandon(known ?? "unknown", "somebody else answered before its handler was done");
  }

  async #abandon(effect: Effect, reason: string, options: { keepCheckpoint?: boolean } = {}): Promise<void> {
    const abandoned = this.#claim.abandon(effect, reason, options).catch((error: unknown) => {
      // Where it is held no more there is nothing to give up; where it could not be said, the lease ends it.
      if (!(error instanceof LeaseLost)) {
        this.#guard.storeError(this.#subject, "unavailable", error);
      }
    });
    let timer: NodeJS.Timeout | undefined;
    await Promise.race([abandoned, new Promise<void>((resolve) => (timer = setTimeout(resolve, ABANDONING)))]);
    clearTimeout(timer);
  }
}

function nameOf(thrown: unknown): string {
  return thrown instanceof Error ? thrown.name : typeof thrown;
}
