import { prepareTraces, withoutTrace } from "../transport/trace.js";
import { checkOptions } from "../util/check-options.js";
import { invalid } from "../util/invalid-argument.js";
import { now, withTimeout } from "../util/time.js";
import { driverOf } from "./drivers.js";
import { type ConnectionSource, POLL_TIMEOUT, resumerSourceOf } from "./pools.js";
import { INTERNALS, type Internals, positive, type Resumable, type Taken } from "./resumable.js";
import { Sql, warn } from "./sql.js";
import type { Database } from "./types.js";

const POLL_INTERVAL = 5_000;
const FULL_AFTER = 15_000;
const FULL_REPEAT = 60_000;

/** Options for a {@link Resumer}. */
export interface ResumerOptions {
  /** The most functions that run at once. Default: 8. */
  concurrency?: number | undefined;
  /** How long {@link Resumer.stop} waits for them, in milliseconds. Default: 20 s. */
  stopTimeout?: number | undefined;
}

/**
 * Finishes the resumable functions that are due, in the background. It needs schema version 3, and no Claimlock server.
 * Failures are process warnings, and never end it.
 */
export class Resumer implements AsyncDisposable {
  readonly #source: ConnectionSource;
  readonly #functions: ReadonlyMap<string, Internals<unknown>>;
  readonly #concurrency: number;
  readonly #stopTimeout: number;
  /** Each run, by its ticket. */
  readonly #running = new Map<string, { step: Taken["step"]; startedAt: number; ended: Promise<void> }>();
  #warnAt = 0;
  #dispatcher: Promise<unknown> | undefined;
  #isStopping = false;
  #wake = () => {};

  /** @param database - A pool, as for `callOnce`. */
  constructor(database: Database, functions: readonly Resumable<never, unknown>[], options: ResumerOptions = {}) {
    checkOptions("Resumer", options, ["concurrency", "stopTimeout"]);
    this.#source = resumerSourceOf(driverOf(database));
    if (!this.#source.isPool) {
      throw invalid("database", "a resumer needs a pool; an executor that uses one needs isPool: true");
    }
    this.#functions = new Map(Array.from(functions, (each) => [each.name, each[INTERNALS]]));
    if (this.#functions.size === 0 || this.#functions.size !== functions.length) {
      throw invalid("functions", "expected an array of at least one function, each with its own name");
    }
    this.#concurrency = positive(options.concurrency ?? 8, "concurrency");
    this.#stopTimeout = positive(options.stopTimeout ?? 20_000, "stopTimeout");
  }

  /** Returns at once. The resumer keeps the process alive until {@link stop}. */
  start(): this {
    if (this.#dispatcher !== undefined || this.#isStopping) {
      throw invalid("start", "a resumer can be started only once");
    }
    // Not `detached`: an executor may choose its tenant by the async context.
    this.#dispatcher = prepareTraces().then(() => withoutTrace(() => this.#dispatch()));
    return this;
  }

  /** Starts no further function, and waits for the running ones. Returns whether they all ended in time. */
  async stop(): Promise<boolean> {
    this.#isStopping = true;
    this.#wake();
    await withTimeout(this.#stopTimeout, Promise.resolve(this.#dispatcher), { keepsAlive: true });
    if (this.#running.size > 0) {
      warn(`the resumer has stopped waiting for ${this.#running.size} functions, which stay unfinished`);
    }
    return this.#running.size === 0;
  }

  /** Stops the resumer. */
  async [Symbol.asyncDispose](): Promise<void> {
    await this.stop();
  }

  async #dispatch(): Promise<void> {
    const interval = Math.min(POLL_INTERVAL, ...Array.from(this.#functions.values(), ({ delay }) => delay));
    while (!this.#isStopping) {
      const { promise: woken, resolve } = Promise.withResolvers<void>();
      this.#wake = resolve;
      // After a slow poll, the next one starts at once.
      const nextPoll = now() + interval;
      await this.#startDue().catch((error) =>
        warn("the resumer cannot start the functions that are due, and will try again", error),
      );
      this.#warnIfFull();
      await withTimeout(Math.max(nextPoll - now(), 0), woken, { keepsAlive: true });
    }
    await Promise.all(Array.from(this.#running.values(), ({ ended }) => ended));
  }

  #warnIfFull(): void {
    if (this.#running.size < this.#concurrency || now() < this.#warnAt) {
      return;
    }
    this.#warnAt = now() + FULL_REPEAT;
    const runs = Array.from(
      this.#running.values(),
      ({ step, startedAt }) => `${step.function} ${step.id} for ${Math.round((now() - startedAt) / 1000)} s`,
    );
    warn(
      `the resumer is full, and starts no other function: all ${runs.length} places have runs that may be waiting ` +
        `for a lock, a provider or a dead database connection: ${runs.join(", ")}`,
    );
  }

  async #startDue(): Promise<void> {
    const names = JSON.stringify([...this.#functions.keys()]);
    while (!this.#isStopping && this.#running.size < this.#concurrency) {
      const tickets = JSON.stringify([...this.#running.keys()]);
      const taken = await this.#call<Taken | { action: "none" }>("claimlock_take_any", names, tickets);
      if (taken.action === "none") {
        return;
      }
      const end = () => {
        this.#running.delete(taken.ticket);
        this.#wake();
      };
      this.#running.set(taken.ticket, { step: taken.step, startedAt: now(), ended: this.#run(taken).then(end) });
      this.#warnAt = Math.max(this.#warnAt, now() + FULL_AFTER);
    }
  }

  async #run(taken: Taken): Promise<void> {
    try {
      if (!(await this.#functions.get(String(taken.step.function))?.resumeTaken(this.#source, taken))) {
        await this.#call("claimlock_postpone", taken.ticket);
      }
    } catch (error) {
      warn(`the resumer could not report the failure of function ${taken.step.id}`, error);
    }
  }

  #call<Reply>(name: string, ...parameters: string[]): Promise<Reply> {
    const limit = name === "claimlock_take_any" ? POLL_TIMEOUT : undefined;
    return this.#source.use(undefined, (connection) => new Sql(connection, {}).call<Reply>(name, ...parameters), limit);
  }
}
