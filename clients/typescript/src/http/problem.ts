import { inspect } from "node:util";
import { StoredResponse } from "../types.js";
import type { HeaderLine } from "./headers.js";

/** The default prefix of problem type URIs. */
export const PROBLEM_BASE = "https://claimlock.io/problems/";

const PROBLEMS = {
  "key-missing": { status: 400, title: "Idempotency key missing" },
  "key-malformed": { status: 400, title: "Idempotency key malformed" },
  "body-too-large": { status: 413, title: "Request body too large" },
  "in-flight": { status: 409, title: "Request in progress" },
  mismatch: { status: 422, title: "Idempotency key used for another request" },
  uncertain: { status: 409, title: "Outcome of an earlier request unknown" },
  "response-gone": { status: 409, title: "Response no longer kept" },
  lost: { status: 409, title: "Claim lost" },
  "not-stored": { status: 503, title: "Result not stored yet" },
  unavailable: { status: 503, title: "Idempotency cannot be checked" },
  quota: { status: 429, title: "Quota exceeded" },
  misconfigured: { status: 500, title: "Idempotency misconfigured" },
  "lock-held": { status: 409, title: "Resource locked" },
} as const;

/** The last segment of a problem's type URI. */
export type ProblemKind = keyof typeof PROBLEMS;

/** An error that the middleware reports to the HTTP client. */
export interface Problem {
  readonly kind: ProblemKind;
  /** A URI that ends in the kind. */
  readonly type: string;
  readonly title: string;
  readonly status: number;
  readonly detail: string;
}

/** Returns the JSON value to send instead of the default error body, or a promise of it. */
export type ProblemBody<R> = (problem: Problem, request: R) => unknown;

/** A problem in the default format (RFC 9457). */
export class ProblemResponse extends StoredResponse {
  readonly #problem: Problem;
  readonly #extraHeaders: readonly HeaderLine[];

  constructor(problem: Problem, extraHeaders: readonly HeaderLine[]) {
    const { kind: _, ...body } = problem;
    super(problem.status, JSON.stringify(body), [["Content-Type", "application/problem+json"], ...extraHeaders]);
    this.#problem = problem;
    this.#extraHeaders = extraHeaders;
  }

  /** The same problem in the application's format, if it has one. Never rejects. */
  async format<R>(problemBody: ProblemBody<R> | undefined, request: R): Promise<StoredResponse> {
    if (problemBody === undefined) {
      return this;
    }
    try {
      const json = JSON.stringify(await problemBody(this.#problem, request));
      if (json === undefined) {
        throw new TypeError("it returned no JSON value");
      }
      return new StoredResponse(this.status, json, [["Content-Type", "application/json"], ...this.#extraHeaders]);
    } catch (error) {
      process.emitWarning(`problemBody failed, so the default body was sent: ${inspect(error)}`, "ClaimlockWarning");
      return this;
    }
  }
}

/** The response for a problem. `retryAfter` is in milliseconds, and is rounded up to at least one whole second. */
export function problem(kind: ProblemKind, detail: string, base: string, retryAfter?: number): ProblemResponse {
  const { status, title } = PROBLEMS[kind];
  const headers: HeaderLine[] = [];
  if (retryAfter !== undefined) {
    headers.push(["Retry-After", String(Math.max(1, Math.ceil(retryAfter / 1000)))]);
  }
  if (kind === "body-too-large") {
    // The rest of the body is never read.
    headers.push(["Connection", "close"]);
  }
  return new ProblemResponse({ kind, type: base + kind, title, status, detail }, headers);
}
