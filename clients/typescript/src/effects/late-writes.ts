import { AsyncResource } from "node:async_hooks";
import { setImmediate } from "node:timers/promises";
import type { BackgroundTasks } from "../lease/pending-grant.js";
import { backoff, RETRY_TIMEOUT } from "../util/late-retries.js";
import type { Cancellation } from "../util/signals.js";
import { DeadlineTimer, now, sleep, withTimeout } from "../util/time.js";
import { isTransient } from "./diagnostics.js";
import { outsideSteps } from "./pg-guard.js";
import { type ConnectionSource, NO_LIMIT } from "./pools.js";
import type { SqlExecutor } from "./types.js";

/** Bounds the memory. In an outage, every new call on an opaque pool adds a withdrawal. */
const MAX_WRITES = 10_000;

/** A statement that records what only this process knows about a call. It is safe to send any number of times. */
export interface LateWrite {
  readonly reference: string;
  send(connection: SqlExecutor): Promise<unknown>;
  /** Tells the operator that the write will not be retried. */
  report(error: unknown): void;
}

interface Kept {
  readonly expiry: DeadlineTimer;
  /** Runs in the async context of the write's call, by which an executor may choose a tenant. */
  readonly retry: () => Promise<unknown>;
  /** Of the latest try. */
  error: unknown;
}

/** Retries a client's late writes. As for a completion, waiting to retry does not keep the process alive. */
export class LateWrites {
  readonly #background: BackgroundTasks;
  readonly #closing: Cancellation;
  readonly #callTimeout: number;
  readonly #kept = new Map<LateWrite, Kept>();
  readonly #queues = new Map<ConnectionSource, Set<LateWrite>>();
  #hasGivenUp = false;

  constructor(background: BackgroundTasks, closing: Cancellation, callTimeout: number) {
    this.#background = background;
    this.#closing = closing;
    this.#callTimeout = callTimeout;
  }

  /** Keeps a write for the next use of its reference. On a pool, also retries it in the background. */
  add(write: LateWrite, source: ConnectionSource, error: unknown): void {
    if (this.#kept.size >= MAX_WRITES) {
      write.report(error);
      return;
    }
    if (this.#kept.size === 0) {
      process.on("beforeExit", this.#giveUpAll);
    }
    const expiry = new DeadlineTimer({ keepsAlive: false }, () => this.#giveUp(write));
    expiry.set(now() + RETRY_TIMEOUT);
    const retry = outsideSteps(() => AsyncResource.bind(() => source.use(NO_LIMIT, write.send)));
    this.#kept.set(write, { expiry, retry, error });
    if (source.isPool && !this.#queues.get(source)?.add(write)) {
      const retrying = this.#retry(source, new Set([write]));
      const lastTries = () => withTimeout(this.#callTimeout, retrying, { keepsAlive: true });
      this.#background.defer(lastTries);
      void retrying.then(() => this.#background.cancelDeferred(lastTries));
    }
  }

  /** Sends the writes for a reference now. After a failure, they are kept as before. */
  async sendFor(reference: string, connection: SqlExecutor): Promise<void> {
    for (const write of [...this.#kept.keys()].filter((write) => write.reference === reference)) {
      try {
        await write.send(connection);
        this.#forget(write);
      } catch (error) {
        if (isTransient(error)) {
          return;
        }
      }
    }
  }

  /** Reports the writes that remain. */
  async close(): Promise<void> {
    this.#giveUpAll();
    if (this.#hasGivenUp) {
      // Warnings are printed asynchronously, and the caller may exit next.
      await setImmediate();
    }
  }

  /** Sends one write at a time, so that an outage does not build a flood. Never rejects. */
  async #retry(source: ConnectionSource, queue: Set<LateWrite>): Promise<void> {
    this.#queues.set(source, queue);
    let failures = 0;
    for (const write of queue) {
      queue.delete(write);
      const kept = this.#kept.get(write);
      if (kept === undefined) {
        continue;
      }
      const isLastTry = this.#closing.aborted;
      try {
        await kept.retry();
        this.#forget(write);
        failures = 0;
      } catch (error) {
        kept.error = error;
        if (isLastTry || !isTransient(error)) {
          this.#giveUp(write);
        } else {
          // At the back, so that a locked row does not block the others.
          queue.add(write);
          await sleep(backoff(failures++), this.#closing, { keepsAlive: false }).catch(() => {});
        }
      }
    }
    this.#queues.delete(source);
  }

  readonly #giveUpAll = (): void => {
    for (const write of this.#kept.keys()) {
      this.#giveUp(write);
    }
  };

  #giveUp(write: LateWrite): void {
    const kept = this.#kept.get(write);
    if (kept !== undefined) {
      this.#forget(write);
      this.#hasGivenUp = true;
      write.report(kept.error);
    }
  }

  #forget(write: LateWrite): void {
    this.#kept.get(write)?.expiry.clear();
    this.#kept.delete(write);
    if (this.#kept.size === 0) {
      process.off("beforeExit", this.#giveUpAll);
    }
  }
}
