import { type Claimlock, claimlock } from "../client.js";
import { Cancelled, ClaimlockError, type LeaseLost } from "../errors.js";
import { UNKNOWN_OUTCOME, unknownOutcome } from "../transport/failure.js";
import type { Attempt, ClaimRequest } from "../types.js";
import { StoredResponse } from "../types.js";
import { now } from "../util/time.js";
import { BodyConsumed, BodyCut, BodyTooLarge } from "./body.js";
import { CircuitBreaker } from "./circuit-breaker.js";
import { negotiate } from "./encoding.js";
import { Execution, type OuterExecution } from "./execution.js";
import { isResponse, responseHeaders } from "./fetch-response.js";
import { type Content, contentOfValue } from "./fingerprint.js";
import { type HeaderLine, REPLAYED, storedHeaders } from "./headers.js";
import { MalformedKey, parseKey } from "./key.js";
import { REFERENCE, type Subject } from "./keyed-request.js";
import type { Hook, Options, RestoredResponse } from "./options.js";
import { type ProblemKind, ProblemResponse, problem } from "./problem.js";
import { scopeText } from "./scope.js";

/** While the service is away each request would be a warning: one in so many milliseconds says enough. */
const BETWEEN_WARNINGS = 10_000;

/** What was decided about a request before its handler is called. */
export type Admission<R> =
  /** The handler works under a claim. */
  | { readonly is: "claimed"; readonly execution: Execution<R> }
  /** The handler is not called: this is the response. */
  | { readonly is: "answered"; readonly response: StoredResponse }
  /** The handler is called without a claim of this layer. */
  | { readonly is: "unprotected" }
  /** The client went away before anything was begun. */
  | { readonly is: "gone" };

/** What the guard needs from a request, in any framework. */
export interface Incoming {
  readonly method: string;
  readonly operation: string;
  /** The values of a request header. */
  header(name: string): readonly string[];
  /** Reads the body. Not called if the `fingerprint` option is set. */
  content(): Promise<Content>;
  /** Aborted when the client disconnects. */
  readonly signal: AbortSignal;
  /** Passed to `scope` after the request. */
  readonly scopeArgs?: readonly unknown[] | undefined;
  /** Set if an outer layer of the middleware has claimed this request. */
  readonly outer: OuterExecution | undefined;
}

/** The rules of the middleware, once for all frameworks: what is answered without the handler. */
export class Guard<R> {
  readonly options: Options<R>;
  /** When each kind of problem was last a warning. */
  readonly #warned = new Map<ProblemKind, number>();

  constructor(options: Options<R>) {
    this.options = options;
  }

  get client(): Claimlock {
    return this.options.client ?? claimlock();
  }

  /** Whether requests of this method are looked at at all. */
  covers(method: string | undefined): boolean {
    return this.options.methods.has(method ?? "");
  }

  /** The key that was sent with these values of the header; or the answer to a request without a good one; or neither. */
  #key(values: readonly string[]): string | StoredResponse | undefined {
    const { header, required } = this.options;
    try {
      const key = parseKey(values);
      if (key === undefined && required) {
        const detail = `Send the header ${header} with a value of your own for each request, such as a UUID, and repeat it when you try again.`;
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

  /** The answer to a request whose body is too large to be looked at. The connection ends with it, as the rest is not read. */
  tooLarge(): StoredResponse {
    const detail = `The body of a request with an idempotency key may have ${this.options.maxBody} bytes at most.`;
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
  async admit(request: R, incoming: Incoming): Promise<Admission<R>> {
    const admission = await this.#admit(request, incoming);
    if (admission.is !== "answered") {
      return admission;
    }
    incoming.outer?.reject();
    return answered(await this.render(admission.response, request, incoming.header("accept-encoding")));
  }

  async #admit(request: R, incoming: Incoming): Promise<Admission<R>> {
    const { options } = this;
    const key = this.covers(incoming.method) ? this.#key(incoming.header(options.header)) : undefined;
    if (typeof key !== "string") {
      return key === undefined ? { is: "unprotected" } : answered(key);
    }
    const subject = { request, key, scope: "", operation: incoming.operation };
    if (options.scope !== undefined) {
      const user = await options.scope(request, ...(incoming.scopeArgs ?? []));
      try {
        subject.scope = scopeText(user);
      } catch (error) {
        return answered(this.#misconfigured(subject, error));
      }
    }
    if (incoming.outer !== undefined) {
      return await this.#join(subject, incoming.outer);
    }
    if (options.operation !== undefined) {
      subject.operation = await options.operation(request);
    }
    const content =
      options.fingerprint === undefined ? incoming.content() : contentOfValue(await options.fingerprint(request));
    return await Promise.resolve(content).then(
      (read) => this.#claim(subject, read, incoming),
      (error: unknown) => this.#unreadable(subject, error),
    );
  }

  #unreadable(subject: Subject<R>, error: unknown): Admission<R> {
    if (error instanceof BodyCut) {
      return { is: "gone" };
    }
    if (error instanceof BodyTooLarge) {
      return answered(this.tooLarge());
    }
    if (error instanceof BodyConsumed) {
      return answered(this.#misconfigured(subject, error));
    }
    throw error;
  }

  async #join(subject: Subject<R>, outer: OuterExecution): Promise<Admission<R>> {
    if (!outer.holds(subject)) {
      // The outer layer replays before this one runs, so it could send one user's response to another.
      const message =
        "nested idempotency middleware found a different scope or key: give both layers the same scope and header, or keep this route out of the outer layer";
      return answered(this.#misconfigured(subject, new TypeError(message)));
    }
    try {
      return (await outer.join(this.options)) ? { is: "unprotected" } : answered(this.lost());
    } catch (error) {
      return this.#refused(subject, error, outer.failOpen);
    }
  }

  async #claim(subject: Subject<R>, { legacy, ...content }: Content, incoming: Incoming): Promise<Admission<R>> {
    const { client, options } = this;
    const { key, scope, operation } = subject;
    const { lease, retention, wait, onLeaseOver } = options;
    const common = { key, scope, operation, lease, retention, wait, onLeaseOver };
    let claim: ClaimRequest = { ...common, ...content };
    let { failOpen } = options;
    let attempt: Attempt;
    const begin = () =>
      CircuitBreaker.of(client).call(failOpen, () => client.begin({ ...claim, signal: incoming.signal }));
    try {
      attempt = await begin();
      if (attempt.outcome === "mismatch" && legacy !== undefined) {
        claim = { ...common, ...legacy };
        // The key is known to be in use, so the handler must not run unprotected.
        failOpen = false;
        attempt = await begin();
      }
    } catch (error) {
      return this.#refused(subject, error, failOpen);
    }
    // Not within that: the request may have been done, and what a function among the options throws now must not have it done again.
    return await this.#decide(subject, claim, attempt, incoming.header("accept-encoding"));
  }

  async #decide(
    subject: Subject<R>,
    asked: ClaimRequest,
    attempt: Attempt,
    acceptEncoding: readonly string[],
  ): Promise<Admission<R>> {
    const { options } = this;
    switch (attempt.outcome) {
      case "claimed":
        this.tell(options.onClaimed, subject, "claimed");
        return { is: "claimed", execution: new Execution(this, subject, asked, attempt.claim, acceptEncoding) };
      case "replay":
        return answered(await this.replay(subject, attempt.response));
      case "inFlight": {
        this.tell(options.onConflict, subject, "in-flight");
        const detail = "A request with this key is being worked on. Try again with the same key.";
        return answered(this.problem("in-flight", detail, attempt.retryAfter));
      }
      case "mismatch": {
        this.tell(options.onMismatch, subject, "mismatch");
        const detail = "This key was used for another request. Use a new key for a new request.";
        return answered(this.problem("mismatch", detail));
      }
      case "uncertain": {
        this.tell(options.onConflict, subject, "uncertain");
        const detail =
          "An earlier request with this key may or may not have been done; it is being looked into. Do not send it with another key.";
        return answered(this.problem("uncertain", detail));
      }
      case "lost":
        return answered(this.lost());
      default:
        // An outcome of a later client is never a grant.
        return this.#unavailable(subject, unknownOutcome("Claim"), false);
    }
  }

  /** The answer to a request that was done before. */
  async replay(subject: Subject<R>, stored: StoredResponse | undefined): Promise<StoredResponse> {
    const response = stored?.status === REFERENCE ? await this.#restore(subject, stored) : stored;
    if (response === undefined) {
      const detail = "The request with this key was done, but its response is no longer kept.";
      return this.problem("response-gone", detail);
    }
    this.tell(this.options.onReplayed, subject, "replayed");
    return new StoredResponse(response.status, response.body, [...response.headers, [REPLAYED, "true"]]);
  }

  async #restore(subject: Subject<R>, { body }: StoredResponse): Promise<StoredResponse | undefined> {
    const { restore, responseHeaders } = this.options;
    if (restore === undefined) {
      const error = new BadReference(
        "what is stored is a reference, and there is no option restore to make a response of it",
      );
      this.storeError(subject, "response-gone", error);
      return undefined;
    }
    const restored = await restore(JSON.parse(Buffer.from(body).toString()), subject.request);
    if (restored === undefined) {
      return undefined;
    }
    const response = await responseOf(restored);
    return new StoredResponse(response.status, response.body, storedHeaders(response.headers, responseHeaders));
  }

  /** The answer where the work was done here, but its claim was lost, and nobody has stored a response. */
  lost(): StoredResponse {
    const detail =
      "The request was taken over by another try before its result was stored. Try again with the same key.";
    return this.problem("lost", detail, 1000);
  }

  #refused(subject: Subject<R>, error: unknown, failOpen: boolean): Admission<R> {
    if (error instanceof Cancelled) {
      return { is: "gone" };
    }
    if (!(error instanceof ClaimlockError)) {
      throw error;
    }
    switch (error.kind) {
      case "RESPONSE_LOST": {
        const detail = "The request with this key was done, but its response is no longer kept.";
        return answered(this.problem("response-gone", detail));
      }
      case "QUOTA": {
        this.storeError(subject, "quota", error);
        const detail = "Too many requests with idempotency keys. Try again later with the same key.";
        return answered(this.problem("quota", detail, error.retryAfter ?? 1000));
      }
      case "INVALID":
      // It was asked, and knows something of the key: the request may have been done.
      case "SEALING_KEY_GONE":
        return answered(this.#misconfigured(subject, error));
      case "UNAUTHENTICATED":
      case "FORBIDDEN":
      case "UNIMPLEMENTED": {
        const answer = this.#misconfigured(subject, error);
        return failOpen ? { is: "unprotected" } : answered(answer);
      }
      default:
        return this.#unavailable(subject, error, failOpen);
    }
  }

  #unavailable(subject: Subject<R>, error: ClaimlockError, failOpen: boolean): Admission<R> {
    this.storeError(subject, "unavailable", error);
    // A service that gave an answer was asked: what it does not grant is not done, whatever the answer means.
    if (failOpen && error.reason !== UNKNOWN_OUTCOME) {
      return { is: "unprotected" };
    }
    const detail = "Whether this request was done before cannot be checked now. Try again with the same key.";
    return answered(this.problem("unavailable", detail, error.retryAfter ?? 1000));
  }

  #misconfigured(subject: Subject<R>, error: unknown): StoredResponse {
    this.storeError(subject, "misconfigured", error);
    return this.problem("misconfigured", "The server is not set up to check idempotency keys.");
  }

  /** Tells of an error that the client is not told in full. */
  storeError(subject: Subject<R>, outcome: ProblemKind, error: unknown): void {
    this.#warnUnlessHeard(this.options.onStoreError, outcome, error);
    this.tell(this.options.onStoreError, subject, outcome, error);
  }

  /** Tells that the claim of a request that was done is somebody else's. */
  claimLost(subject: Subject<R>, loss: LeaseLost): void {
    this.#warnUnlessHeard(this.options.onLost, "lost", loss);
    this.tell(this.options.onLost, subject, "lost");
  }

  /** Whoever runs the server has to find out why requests are refused, also where no hook is set. */
  #warnUnlessHeard(hook: Hook<R> | undefined, outcome: ProblemKind, error: unknown): void {
    const last = this.#warned.get(outcome) ?? Number.NEGATIVE_INFINITY;
    if (hook === undefined && now() - last >= BETWEEN_WARNINGS) {
      this.#warned.set(outcome, now());
      const text = error instanceof Error ? error.message : String(error);
      process.emitWarning(`idempotency middleware: ${outcome}: ${text}`, "ClaimlockWarning");
    }
  }

  /** Calls a hook, and goes on whatever it does. */
  tell(hook: Hook<R> | undefined, subject: Subject<R>, outcome: string, error?: unknown): void {
    if (hook === undefined) {
      return;
    }
    const failed = (reason: unknown) => process.emitWarning(`a hook of the idempotency middleware failed: ${reason}`);
    try {
      const result = hook(error === undefined ? { ...subject, outcome } : { ...subject, outcome, error });
      Promise.resolve(result).catch(failed);
    } catch (reason) {
      failed(reason);
    }
  }
}

/** What is stored cannot be made a response again. */
export class BadReference extends Error {
  override name = "BadReference";
}

function answered(response: StoredResponse): { is: "answered"; response: StoredResponse } {
  return { is: "answered", response };
}

/** A response that an application made anew, in the form of one that is stored. */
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
