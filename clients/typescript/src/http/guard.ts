import { type Claimlock, claimlock } from "../client.js";
import { Cancelled, ClaimlockError, type LeaseLost } from "../errors.js";
import type { InternalClaimRequest } from "../idempotency/claim.js";
import { DATA_LOSS_UNACKNOWLEDGED, OVERLOADED, UNKNOWN_OUTCOME, unknownOutcome } from "../transport/failure.js";
import type { Attempt } from "../types.js";
import { StoredResponse } from "../types.js";
import type { Signal } from "../util/signals.js";
import { now } from "../util/time.js";
import { BodyAborted, BodyConsumed, BodyTooLarge } from "./body.js";
import { CircuitBreaker } from "./circuit-breaker.js";
import { negotiate } from "./encoding.js";
import { Execution, type OuterExecution } from "./execution.js";
import { isResponse, responseHeaders } from "./fetch-response.js";
import { type Content, contentOfSelection } from "./fingerprint.js";
import { type HeaderLine, REPLAYED, replayedHeaders, storedHeaders } from "./headers.js";
import { MalformedKey, parseKey } from "./key.js";
import { type KeyedRequest, REFERENCE_STATUS } from "./keyed-request.js";
import type { Awaitable, Hook, ResolvedOptions, RestoredResponse } from "./options.js";
import { type ProblemKind, ProblemResponse, problem } from "./problem.js";
import { recordedRedirect } from "./redirect.js";
import { scopeText } from "./scope.js";

/** Rate limit for warnings, which an outage would otherwise emit for every request. */
const WARNING_INTERVAL = 10_000;

/** The decision made before the handler runs. */
export type Admission<R> =
  /** Run the handler under a claim. */
  | { readonly is: "claimed"; readonly execution: Execution<R> }
  /** Send this response instead of running the handler. */
  | { readonly is: "respond"; readonly response: StoredResponse }
  /** Run the handler without a claim from this layer. */
  | { readonly is: "unprotected" }
  /** The client disconnected before the handler started. */
  | { readonly is: "disconnected" };

/** What the guard needs from a request, in any framework. */
export interface IncomingRequest {
  readonly method: string;
  readonly operation: string;
  /** The absolute URL. */
  readonly url: string;
  /** Whether a route's handler may have started, if the adapter can tell that from the router's state. */
  readonly isRouted?: (() => boolean) | undefined;
  /** The values of a request header. */
  header(name: string): readonly string[];
  /** Reads the body. Not called if the `fingerprint` option is set. */
  content(): Awaitable<Content>;
  /** Aborted when the client disconnects. */
  readonly signal: Signal;
  /** Passed to `scope` after the request. */
  readonly scopeArgs?: readonly unknown[] | undefined;
  /** Set if an outer layer of the middleware has claimed this request. */
  readonly outer: OuterExecution | undefined;
}

/** The framework-independent core of the middleware: claims the key, or responds with a replay or a problem. */
export class Guard<R> {
  readonly options: ResolvedOptions<R>;
  /** The time of the last warning for each kind of problem. */
  readonly #warned = new Map<ProblemKind, number>();

  constructor(options: ResolvedOptions<R>) {
    this.options = options;
  }

  get client(): Claimlock {
    return this.options.client ?? claimlock();
  }

  /** Whether a request with this HTTP method and a key is protected. */
  covers(method: string | undefined): boolean {
    return this.options.covers(method ?? "");
  }

  /** Returns the key, a problem response, or undefined if an optional key is absent. */
  #key(incoming: IncomingRequest): string | StoredResponse | undefined {
    const { header, required, methods } = this.options;
    try {
      const key = parseKey(incoming.header(header));
      if (key === undefined && required && methods.has(incoming.method)) {
        const detail = `The ${header} header is required. Send a unique value, such as a UUID, and reuse it when you retry the request.`;
        return this.problem("key-missing", detail);
      }
      return key;
    } catch (error) {
      if (error instanceof MalformedKey) {
        return this.problem("key-malformed", `${header}: ${error.message}.`);
      }
      throw error;
    }
  }

  /** The 413 response. It closes the connection, because the rest of the body is not read. */
  tooLarge(): StoredResponse {
    const detail = `The body is larger than ${this.options.maxBody} bytes.`;
    return this.problem("body-too-large", detail);
  }

  problem(kind: ProblemKind, detail: string, retryAfter?: number): StoredResponse {
    return problem(kind, detail, this.options.problemBase, retryAfter);
  }

  /** Adapts a problem or a replay to the request that receives it. Never rejects. */
  render(response: StoredResponse, request: R, acceptEncoding: readonly string[] = []): Promise<StoredResponse> {
    return response instanceof ProblemResponse
      ? response.format(this.options.problemBody, request)
      : negotiate(response, acceptEncoding);
  }

  /**
   * Decides whether the handler runs.
   *
   * @throws whatever an option function throws.
   */
  async admit(request: R, incoming: IncomingRequest): Promise<Admission<R>> {
    const admission = await this.#admit(request, incoming);
    if (admission.is !== "respond") {
      return admission;
    }
    incoming.outer?.reject();
    return respondWith(await this.render(admission.response, request, incoming.header("accept-encoding")));
  }

  async #admit(request: R, incoming: IncomingRequest): Promise<Admission<R>> {
    const { options } = this;
    const key = this.covers(incoming.method) ? this.#key(incoming) : undefined;
    if (typeof key !== "string") {
      return key === undefined ? { is: "unprotected" } : respondWith(key);
    }
    const keyed = { request, key, scope: "", operation: incoming.operation };
    if (options.scope !== undefined) {
      const user = await options.scope(request, ...(incoming.scopeArgs ?? []));
      try {
        keyed.scope = scopeText(user);
      } catch (error) {
        return respondWith(this.#misconfigured(keyed, error));
      }
    }
    if (incoming.outer !== undefined) {
      incoming.outer.watchRouter(incoming.isRouted);
      return await this.#join(keyed, incoming.outer);
    }
    if (options.operation !== undefined) {
      keyed.operation = await options.operation(request);
    }
    let content =
      options.fingerprint === undefined ? undefined : await contentOfSelection(await options.fingerprint(request));
    try {
      content ??= await incoming.content();
    } catch (error) {
      return this.#unreadable(keyed, error);
    }
    return await this.#claim(keyed, content, incoming);
  }

  #unreadable(keyed: KeyedRequest<R>, error: unknown): Admission<R> {
    if (error instanceof BodyAborted) {
      return { is: "disconnected" };
    }
    if (error instanceof BodyTooLarge) {
      return respondWith(this.tooLarge());
    }
    if (error instanceof BodyConsumed) {
      return respondWith(this.#misconfigured(keyed, error));
    }
    throw error;
  }

  async #join(keyed: KeyedRequest<R>, outer: OuterExecution): Promise<Admission<R>> {
    if (!outer.holds(keyed)) {
      // The outer layer replays before this one runs, so it could send one user's response to another.
      const message =
        "nested idempotency middleware found a different scope or key: give both layers the same scope and header, or keep this route out of the outer layer";
      return respondWith(this.#misconfigured(keyed, new TypeError(message)));
    }
    try {
      return (await outer.join(this.options)) ? { is: "unprotected" } : respondWith(this.lost());
    } catch (error) {
      return this.#onClaimError(keyed, error, outer.failOpen);
    }
  }

  async #claim(keyed: KeyedRequest<R>, content: Content, incoming: IncomingRequest): Promise<Admission<R>> {
    const { client, options } = this;
    let claim = this.#claimRequest(keyed, content, incoming.signal);
    let { failOpen } = options;
    let attempt: Attempt;
    const begin = () => CircuitBreaker.of(client).call(failOpen, () => client.begin(claim));
    try {
      attempt = await begin();
      if (attempt.outcome === "mismatch" && content.legacy !== undefined) {
        claim = this.#claimRequest(keyed, content.legacy, incoming.signal);
        // The key is known to be in use, so the handler must not run unprotected.
        failOpen = false;
        attempt = await begin();
      }
    } catch (error) {
      return this.#onClaimError(keyed, error, failOpen);
    }
    if (attempt.outcome === "mismatch" && attempt.operation !== keyed.operation) {
      try {
        const redirect = await recordedRedirect(client, this.#claimRequest(keyed, content, incoming.signal));
        if (redirect !== undefined) {
          return respondWith(await this.replay(keyed, redirect));
        }
      } catch (error) {
        return this.#onClaimError(keyed, error, false);
      }
    }
    // From here on, a disconnect must not cancel calls that repeat this request.
    claim.disconnected = undefined;
    if (attempt.outcome === "claimed") {
      this.callHook(options.onClaimed, keyed, "claimed");
      return { is: "claimed", execution: new Execution(this, keyed, claim, attempt.claim, incoming) };
    }
    // Outside the try block: an error from an option callback must not fail open and rerun a completed request.
    return await this.#refuse(keyed, attempt);
  }

  #claimRequest(
    { key, scope, operation }: KeyedRequest<R>,
    { jsonBody, body, fingerprint }: Content,
    disconnected: Signal,
  ): InternalClaimRequest {
    const { lease, retention, wait, onLeaseOver } = this.options;
    return { key, scope, operation, lease, retention, wait, onLeaseOver, jsonBody, body, fingerprint, disconnected };
  }

  async #refuse(keyed: KeyedRequest<R>, attempt: Attempt): Promise<Admission<R>> {
    const { options } = this;
    switch (attempt.outcome) {
      case "replay":
        return respondWith(await this.replay(keyed, attempt.response));
      case "inFlight":
        return respondWith(this.inFlight(keyed, attempt.retryAfter));
      case "mismatch":
        return respondWith(this.mismatch(keyed));
      case "uncertain": {
        this.callHook(options.onConflict, keyed, "uncertain");
        const detail =
          "The outcome of an earlier request with this key is unknown and must be resolved by an operator. Do not retry with a new key.";
        return respondWith(this.problem("uncertain", detail));
      }
      case "lost":
        return respondWith(this.lost());
      default:
        // Never treat an unknown outcome as a grant.
        return this.#unavailable(keyed, unknownOutcome("Claim"), false);
    }
  }

  inFlight(keyed: KeyedRequest<R>, retryAfter: number): StoredResponse {
    this.callHook(this.options.onConflict, keyed, "in-flight");
    return this.problem("in-flight", "A request with this key is in progress. Retry with the same key.", retryAfter);
  }

  mismatch(keyed: KeyedRequest<R>): StoredResponse {
    this.callHook(this.options.onMismatch, keyed, "mismatch");
    return this.problem("mismatch", "This key was used for a different request. Use a new key for each new request.");
  }

  /** The response to a retry of a completed request. */
  async replay(keyed: KeyedRequest<R>, stored: StoredResponse | undefined): Promise<StoredResponse> {
    const response = stored?.status === REFERENCE_STATUS ? await this.#restore(keyed, stored) : stored;
    if (response === undefined) {
      const detail = "The request with this key was processed, but its response is no longer available.";
      return this.problem("response-gone", detail);
    }
    this.callHook(this.options.onReplayed, keyed, "replayed");
    const headers = replayedHeaders(response.headers, this.options.responseHeaders);
    return new StoredResponse(response.status, response.body, [...headers, [REPLAYED, "true"]]);
  }

  async #restore(keyed: KeyedRequest<R>, { body }: StoredResponse): Promise<StoredResponse | undefined> {
    const { restore, responseHeaders } = this.options;
    if (restore === undefined) {
      const error = new BadReference(
        "stored result has no HTTP status; set the restore option, or resolve with --status",
      );
      this.storeError(keyed, "response-gone", error);
      return undefined;
    }
    const restored = await restore(JSON.parse(Buffer.from(body).toString()), keyed.request);
    if (restored === undefined) {
      return undefined;
    }
    const response = await responseOf(restored);
    return new StoredResponse(response.status, response.body, storedHeaders(response.headers, responseHeaders));
  }

  /** The response when the claim was lost and no other attempt has stored a result. */
  lost(): StoredResponse {
    const detail = "Another attempt took over the request before its result was stored. Retry with the same key.";
    return this.problem("lost", detail, 1000);
  }

  #onClaimError(keyed: KeyedRequest<R>, error: unknown, failOpen: boolean): Admission<R> {
    if (error instanceof Cancelled) {
      return { is: "disconnected" };
    }
    if (!(error instanceof ClaimlockError)) {
      throw error;
    }
    switch (error.kind) {
      case "RESPONSE_LOST": {
        const detail = "The request with this key was processed, but its response is no longer available.";
        return respondWith(this.problem("response-gone", detail));
      }
      case "QUOTA": {
        this.storeError(keyed, "quota", error);
        const detail =
          error.reason === DATA_LOSS_UNACKNOWLEDGED
            ? "New requests are refused until an operator acknowledges a data loss (DATA_LOSS_UNACKNOWLEDGED). Retry later with the same key."
            : "Too many requests with idempotency keys. Retry later with the same key.";
        return respondWith(this.problem("quota", detail, error.retryAfter ?? 1000));
      }
      case "INVALID":
      // The server has a record of the key, so the request may have run. Never fail open.
      case "SEALING_KEY_GONE":
        return respondWith(this.#misconfigured(keyed, error));
      case "UNAUTHENTICATED":
      case "FORBIDDEN":
      case "UNIMPLEMENTED": {
        const response = this.#misconfigured(keyed, error);
        return failOpen ? { is: "unprotected" } : respondWith(response);
      }
      default:
        return this.#unavailable(keyed, error, failOpen);
    }
  }

  #unavailable(keyed: KeyedRequest<R>, error: ClaimlockError, failOpen: boolean): Admission<R> {
    this.storeError(keyed, "unavailable", error);
    // Neither an unknown outcome nor overload is an outage, so they do not fail open.
    if (failOpen && error.reason !== UNKNOWN_OUTCOME && error.reason !== OVERLOADED) {
      return { is: "unprotected" };
    }
    const detail = "The idempotency check is temporarily unavailable. Retry with the same key.";
    return respondWith(this.problem("unavailable", detail, error.retryAfter ?? 1000));
  }

  #misconfigured(keyed: KeyedRequest<R>, error: unknown): StoredResponse {
    this.storeError(keyed, "misconfigured", error);
    return this.problem("misconfigured", "The server is misconfigured and cannot check idempotency keys.");
  }

  /** Reports an error whose details are withheld from the HTTP client. */
  storeError(keyed: KeyedRequest<R>, outcome: ProblemKind, error: unknown): void {
    this.#warnIfNoHook(this.options.onStoreError, outcome, error);
    this.callHook(this.options.onStoreError, keyed, outcome, error);
  }

  /** Reports that the handler finished after its claim was lost. */
  claimLost(keyed: KeyedRequest<R>, loss: LeaseLost): void {
    this.#warnIfNoHook(this.options.onLost, "lost", loss);
    this.callHook(this.options.onLost, keyed, "lost");
  }

  /** Emits a process warning, so that failures are visible without a hook. */
  #warnIfNoHook(hook: Hook<R> | undefined, outcome: ProblemKind, error: unknown): void {
    const last = this.#warned.get(outcome) ?? Number.NEGATIVE_INFINITY;
    if (hook === undefined && now() - last >= WARNING_INTERVAL) {
      this.#warned.set(outcome, now());
      const text = error instanceof Error ? error.message : String(error);
      process.emitWarning(`idempotency middleware: ${outcome}: ${text}`, "ClaimlockWarning");
    }
  }

  /** Calls a hook without awaiting it. Its errors become warnings. */
  callHook(hook: Hook<R> | undefined, keyed: KeyedRequest<R>, outcome: string, error?: unknown): void {
    if (hook === undefined) {
      return;
    }
    const failed = (reason: unknown) => process.emitWarning(`idempotency middleware hook failed: ${reason}`);
    try {
      const result = hook(error === undefined ? { ...keyed, outcome } : { ...keyed, outcome, error });
      Promise.resolve(result).catch(failed);
    } catch (reason) {
      failed(reason);
    }
  }
}

/** A stored reference cannot be restored. */
export class BadReference extends Error {
  override name = "BadReference";
}

function respondWith(response: StoredResponse): { is: "respond"; response: StoredResponse } {
  return { is: "respond", response };
}

/** Normalises the return value of `restore`. */
async function responseOf(restored: RestoredResponse | StoredResponse | Response): Promise<StoredResponse> {
  if (isResponse(restored)) {
    return new StoredResponse(restored.status, new Uint8Array(await restored.arrayBuffer()), responseHeaders(restored));
  }
  if (restored instanceof StoredResponse) {
    return restored;
  }
  const headers = headerLines(restored.headers);
  const { status = 200, body } = restored;
  if (body === undefined || typeof body === "string" || body instanceof Uint8Array) {
    return new StoredResponse(status, body ?? "", headers);
  }
  if (!headers.some(([name]) => name.toLowerCase() === "content-type")) {
    headers.push(["Content-Type", "application/json; charset=utf-8"]);
  }
  return new StoredResponse(status, JSON.stringify(body), headers);
}

function headerLines(headers: RestoredResponse["headers"] = []): HeaderLine[] {
  if (Symbol.iterator in headers) {
    return Array.from(headers as Iterable<HeaderLine>);
  }
  return Object.entries(headers).flatMap(([name, value]: [string, string | readonly string[]]) =>
    typeof value === "string" ? [[name, value] as const] : value.map((one) => [name, one] as const),
  );
}
