import type { Claimlock } from "../client.js";
import { ClaimlockError } from "../errors.js";
import { newToken } from "../lease/tokens.js";
import { OVERLOADED } from "../transport/failure.js";
import { withTimeout } from "../util/time.js";

/** Requests wait for a probe only until it is this many milliseconds old. */
const PROBE_WAIT = 250;
/** Short, so that the backoff between a probe's own retries does not delay recovery. */
const PROBE_TIMEOUT = 1_000;

const breakers = new WeakMap<Claimlock, CircuitBreaker>();

/** Remembers that a client's server is unreachable, so that fail-open requests do not each wait for the call timeout. */
export class CircuitBreaker {
  readonly #client: Claimlock;
  #failure: ClaimlockError | undefined;
  #probe: Promise<unknown> | undefined;

  private constructor(client: Claimlock) {
    this.#client = client;
  }

  /** The breaker shared by all routes that use this client. */
  static of(client: Claimlock): CircuitBreaker {
    let breaker = breakers.get(client);
    if (breaker === undefined) {
      breaker = new CircuitBreaker(client);
      breakers.set(client, breaker);
    }
    return breaker;
  }

  /** Makes a call and records whether it reached the store. During an outage, `failFast` throws the last failure instead. */
  async call<T>(failFast: boolean, call: () => Promise<T>): Promise<T> {
    if (failFast && this.#failure !== undefined) {
      this.#probe ??= withTimeout(PROBE_WAIT, this.#runProbe(), { keepsAlive: true });
      await this.#probe;
      if (this.#failure !== undefined) {
        throw this.#failure;
      }
    }
    try {
      const result = await call();
      this.#failure = undefined;
      return result;
    } catch (error) {
      this.#failure = outage(error) ?? this.#failure;
      throw error;
    }
  }

  /** Renewing a claim that does not exist reads the store and changes nothing. */
  async #runProbe(): Promise<void> {
    // A server that is merely slow gets the full call timeout, or it would stay marked as down.
    const timeout = this.#failure?.kind === "DEADLINE_EXCEEDED" ? undefined : PROBE_TIMEOUT;
    const probe = this.#client.renewClaim({ key: newToken(), claimToken: newToken() }, { timeout });
    const failure = await probe.then(() => undefined, outage);
    // A claim may have succeeded in the meantime.
    this.#failure &&= failure;
    this.#probe = undefined;
  }
}

function outage(error: unknown): ClaimlockError | undefined {
  const isOutage = error instanceof ClaimlockError && ["UNAVAILABLE", "DEADLINE_EXCEEDED"].includes(error.kind);
  return isOutage && error.reason !== OVERLOADED ? error : undefined;
}
