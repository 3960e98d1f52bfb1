import { Cancelled, ClaimlockError } from "../errors.js";
import { onAbort, type Signal } from "../util/signals.js";
import { now as clock, DeadlineTimer } from "../util/time.js";
import { OVERLOADED } from "./failure.js";

/** Calls beyond a connection's streams queue in the client, where the server cannot reject them. */
const MAX_STREAMS = 1000;
const MIN_LIMIT = 8;
const MAX_RETRIES = 50;
const FAST = 250;
const SLOW = 500;
const ACTIVE_FOR = 3000;

/** The adaptive concurrency limit and the retry budget for new work. See docs/operations/memory-and-overload.md. */
export class Limiter {
  #inFlight = 0;
  #limit = 0;
  #retries = 0;
  #wasShed = false;
  #activeUntil = -Infinity;
  #loweredAt = -Infinity;
  #lastSuccess = -Infinity;
  #steadySince = -Infinity;
  /** Admits each queued call, in FIFO order. The limit lasts as long as the queue, which would otherwise be sent all at once. */
  readonly #queue = new Set<() => void>();

  /** Whether a first attempt must be shed or queued. */
  isFull(now: number): boolean {
    return this.#queue.size > 0 || (this.isActive(now) && this.#inFlight >= this.#limit);
  }

  /** Throws to shed the attempt. Otherwise, the caller must call `finish`. */
  start(now: number, isFirst: boolean): void {
    // A queue alone may be due to an outage, which a route must see in order to fail open.
    if (isFirst && this.isActive(now) && this.isFull(now)) {
      this.#wasShed = true;
      throw notSent();
    }
    this.#inFlight += 1;
  }

  /** Like `start`, but waits for a slot until shortly before the call's deadline. */
  enqueue(callDeadline: number, signal: Signal | undefined): Promise<void> {
    // Without a margin, a long queue would give every slot to a call that is about to time out.
    const deadline = callDeadline - Math.min(SLOW, (callDeadline - clock()) / 10);
    return new Promise((resolve, reject) => {
      const leave = (error?: ClaimlockError) => {
        this.#queue.delete(admit);
        timer.clear();
        unlisten();
        this.#inFlight += error ? 0 : 1;
        return error ? reject(error) : resolve();
      };
      const admit = () => leave(clock() < deadline ? undefined : notSent());
      const unlisten = onAbort(signal, () => leave(new Cancelled(signal?.reason, { nothingHappened: true })));
      const timer = new DeadlineTimer({ keepsAlive: true }, () => leave(notSent()));
      timer.set(deadline);
      this.#queue.add(admit);
      this.#admitQueued();
    });
  }

  #admitQueued(): void {
    for (const admit of this.#queue) {
      if (this.#inFlight >= this.#limit) {
        this.#wasShed = true;
        return;
      }
      admit();
    }
  }

  /** `result` is the response or the failure, or undefined if the attempt threw. */
  finish(now: number, sent: number, result: object | undefined): void {
    const isLimited = this.isActive(now) || this.#queue.size > 0;
    let isOverloaded = result instanceof ClaimlockError && result.reason === OVERLOADED;
    if (result !== undefined && !(result instanceof ClaimlockError)) {
      // A pause of the server is an outage, not a queue.
      this.#steadySince = now - this.#lastSuccess > SLOW ? now : this.#steadySince;
      this.#lastSuccess = now;
      isOverloaded = this.#inFlight > MAX_STREAMS && now - Math.max(sent, this.#steadySince) > SLOW;
      if (isLimited) {
        this.#retries = Math.min(MAX_RETRIES, this.#retries + 0.1);
        this.#limit += now - sent < FAST ? 0.1 : 1 / this.#limit;
        this.#activeUntil = this.#wasShed ? now + ACTIVE_FOR : this.#activeUntil;
        this.#wasShed = false;
      }
    }
    if (isOverloaded) {
      if (!isLimited) {
        [this.#limit, this.#retries, this.#loweredAt] = [MAX_STREAMS, MAX_RETRIES, -Infinity];
      }
      this.#activeUntil = now + ACTIVE_FOR;
    }
    // A call that queued here may time out before the server would reject it. That could also be an outage, so it does
    // not prolong the overload.
    const isLate = result instanceof ClaimlockError && result.kind === "DEADLINE_EXCEEDED" && now - sent > FAST;
    if ((isOverloaded || (isLimited && isLate)) && sent >= this.#loweredAt) {
      this.#limit = Math.max(MIN_LIMIT, Math.min(this.#limit, this.#inFlight) / 2);
      this.#loweredAt = now; // Once per round trip.
    }
    this.#inFlight -= 1;
    this.#admitQueued();
  }

  /** Reports a timeout or a lost connection during an overload as OVERLOADED, so that no route fails open. */
  explain(now: number, failure: ClaimlockError): ClaimlockError {
    const message = "server overloaded: no response; retry with the same token";
    const details = { reason: OVERLOADED, retryAfter: 500, cause: failure, nothingHappened: failure.nothingHappened };
    return this.isActive(now) ? new ClaimlockError("UNAVAILABLE", message, details) : failure;
  }

  isActive(now: number): boolean {
    return now < this.#activeUntil;
  }

  mayRetry(): boolean {
    const mayRetry = this.#retries >= 1;
    this.#retries -= mayRetry ? 1 : 0;
    return mayRetry;
  }
}

function notSent(): ClaimlockError {
  const message = "server overloaded: the client's concurrency limit was reached; the request was not sent";
  return new ClaimlockError("UNAVAILABLE", message, { reason: OVERLOADED, retryAfter: 500, nothingHappened: true });
}
