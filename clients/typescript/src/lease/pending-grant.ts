import type { Duration } from "@bufbuild/protobuf/wkt";
import { ClaimlockError } from "../errors.js";
import { copied } from "../transport/rpc-client.js";
import { fromWire, now, sleep, toWire } from "../util/time.js";

/** The service's own default, in milliseconds. */
export const DEFAULT_LEASE = 30_000;
/**
 * The longest that one call waits, by the service's rules; a longer wait is made of several. Between two that wait for a lock its
 * place is lost.
 */
const LONGEST_WAIT = 60_000;
const LONGEST_WAIT_IN_TURN = 3_600_000;
/** The pause between two questions, at least; with less time than this left nothing is asked again. */
const SHORTEST_PAUSE = 10;

/** How long is still waited. */
export class Waiting {
  readonly #deadline: number;
  readonly #longestOfACall: number;
  /** When the last call was made, and how long it was to wait. */
  #last: { sent: number; wait: number } | undefined;

  private constructor(wait: number, longestOfACall: number) {
    if (wait !== Number.POSITIVE_INFINITY) {
      toWire(wait, "wait");
    }
    this.#deadline = now() + wait;
    this.#longestOfACall = longestOfACall;
  }

  /** For a claim in flight to end. */
  static forAtMost(wait = 0): Waiting {
    return new Waiting(wait, LONGEST_WAIT);
  }

  /** For a lock. */
  static inTurn(wait = 0): Waiting {
    return new Waiting(wait, LONGEST_WAIT_IN_TURN);
  }

  get #left(): number {
    return Math.max(0, this.#deadline - now());
  }

  get isOver(): boolean {
    return this.#left < SHORTEST_PAUSE;
  }

  /** What the next call, which is made now, is to wait. The first does not, so that what is waited for is known at once. */
  ofACall(): Duration | undefined {
    const wait = this.#last === undefined ? 0 : Math.min(this.#left, this.#longestOfACall);
    this.#last = { sent: now(), wait };
    return wait === 0 ? undefined : toWire(wait, "wait");
  }

  /**
   * The pause before the next call, as the answer to the last one asks for it: none after a call that waited, or after one that
   * was not to.
   */
  async pause(retryAfter: Duration | undefined, signal: AbortSignal | undefined): Promise<void> {
    const waited = this.#last !== undefined && now() - this.#last.sent >= this.#last.wait / 2;
    if (!waited) {
      await sleep(Math.min(Math.max(fromWire(retryAfter), SHORTEST_PAUSE), this.#left), signal);
    }
  }
}

/** What is given back for callers that went away, and stored of work that is done. */
export class Background {
  readonly #running = new Set<Promise<void>>();
  readonly #owed = new Set<() => Promise<unknown>>();

  /** Does it without anybody waiting. What does not get through is bounded by a lease. */
  run(work: () => Promise<unknown>): void {
    const running = work().then(
      () => {},
      () => {},
    );
    this.#running.add(running);
    void running.then(() => this.#running.delete(running));
  }

  /** Has it done before the client ends, unless it is settled until then. */
  owe(work: () => Promise<unknown>): void {
    this.#owed.add(work);
  }

  /** It need not be done any more. */
  settle(work: () => Promise<unknown>): void {
    this.#owed.delete(work);
  }

  /** Does what is owed, and waits for all of it. */
  async done(): Promise<void> {
    while (this.#running.size + this.#owed.size > 0) {
      // Some of what is owed may be settled by what is running.
      await Promise.all(this.#running);
      for (const work of this.#owed) {
        this.#owed.delete(work);
        this.run(work);
      }
    }
  }
}

/**
 * Whether so much of a lease may be over when its grant is heard of, after a wait or over a slow network, that what is left of it is
 * to be asked for: by the same call with the same token, which is answered at once.
 */
export function isStale(sent: number, waited: number, leaseLeft: number): boolean {
  return now() - sent - waited > leaseLeft / 3;
}

/**
 * What a call comes to that is made again once a grant was heard of. Whatever it fails with, and though it may never have been sent:
 * something was granted.
 */
export async function sinceGranted<T>(grant: object | undefined, call: Promise<T>): Promise<T> {
  try {
    return await call;
  } catch (error) {
    const isWrong = grant !== undefined && error instanceof ClaimlockError && error.nothingHappened;
    throw isWrong ? copied(error, { nothingHappened: false }) : error;
  }
}

/**
 * Asks, and where no answer came has given back what may have been granted. Not where the token is the caller's own: it may be
 * that of work which is going on, and was only asked for again.
 */
export async function askOrGiveUp<T>(
  background: Background,
  isTokenOurs: boolean,
  ask: () => Promise<T>,
  giveUp: () => Promise<unknown>,
): Promise<T> {
  try {
    return await ask();
  } catch (error) {
    const nothingHappened = error instanceof ClaimlockError && error.nothingHappened;
    if (isTokenOurs && !nothingHappened) {
      background.run(giveUp);
    }
    throw error;
  }
}
