import { CallPending } from "../errors.js";
import { BackgroundTasks } from "../lease/pending-grant.js";
import { checkWork } from "../util/check-work.js";
import { invalid } from "../util/invalid-argument.js";
import { Cancellation } from "../util/signals.js";
import { warnOfUnknown } from "../util/warnings.js";
import { driverOf } from "./drivers.js";
import { LateWrites } from "./late-writes.js";
import { type ConnectionSource, NO_LIMIT, sourceOf } from "./pools.js";
import { decode, encode, encodeInput, type Replay } from "./result.js";
import { runSteps } from "./run.js";
import { bind, RESUMABLE_SCHEMA_VERSION, Sql, type StepArguments, warn } from "./sql.js";
import { type StepContext, StepRunner } from "./steps.js";
import type { Database, ResumableWork, Steps } from "./types.js";

/** Options for a {@link Resumable}, in milliseconds. */
export interface ResumableOptions {
  /** How long after its latest step an unfinished function is due. Each try doubles the wait. Default: 1 minute. */
  delay?: number | undefined;
  /** How long after its start resumers leave it to an operator. Default: 72 hours. */
  giveUpAfter?: number | undefined;
}

/** Options for {@link Resumable.resume}. */
export interface ResumeOptions {
  /** The most functions to run. Default: 100. */
  limit?: number | undefined;
  /** Makes `resume` return once the running function has ended. */
  signal?: AbortSignal | undefined;
}

/** The result of {@link Resumable.resume}. */
export interface ResumeCounts {
  /** The number of functions that now have a result. */
  readonly finished: number;
  /** The number that failed. Each failure is a process warning. */
  readonly failed: number;
}

type Opened = Replay | { action: "run"; input: string };
type Failed = Replay | { action: "keep" } | { action: "discard" };
type Taken = { action: "none" } | { action: "run"; step: StepArguments; input: string };

/** A function whose input is stored with its steps, so that {@link resume} can finish it if its caller never retries. */
export class Resumable<Input, Result> {
  /** Identifies the function in the database. */
  readonly name: string;
  /** The function's code. A resumer never starts its first step and does start every later one, so pay first. */
  readonly work: ResumableWork<Input, Result>;
  readonly #schedule: { delay_ms: number; give_up_ms: number };
  /** Those of resumers, which have no client, and so are never closed. */
  readonly #lateWrites = new LateWrites(new BackgroundTasks(), new Cancellation(), NO_LIMIT);

  constructor(name: string, work: ResumableWork<Input, Result>, options: ResumableOptions = {}) {
    if (typeof name !== "string" || name === "") {
      throw invalid("name", "expected a string that is not empty");
    }
    checkWork(work);
    warnOfUnknown("Resumable", options, ["delay", "giveUpAfter"]);
    const { delay = 60_000, giveUpAfter = 72 * 3_600_000 } = options;
    this.name = name;
    this.work = work;
    this.#schedule = { delay_ms: positive(delay, "delay"), give_up_ms: positive(giveUpAfter, "giveUpAfter") };
  }

  /**
   * Stores the input and runs the function, unless it has a result. Returns the stored result. Call it outside any
   * transaction. If the function fails before any step has happened or is pending, its error is thrown unchanged.
   *
   * @param claim - A claim, or a middleware's handle.
   * @param database - As for {@link Steps.callOnce}.
   * @param input - Plain JSON of at most 64 KiB, which is stored unencrypted. Every run gets the first that was stored.
   * @throws CallPending if the function is unfinished, with its failure as the `cause`.
   * @throws Mismatch if the key was used for a different request.
   * @throws ClaimlockError of kind `INVALID` without a claim or schema version 2, or for a second run under one claim.
   */
  async run(claim: Steps | undefined, database: Database, input: Input): Promise<Result> {
    const held = claim as Partial<StepRunner> | undefined;
    if (held?.runFunction === undefined) {
      throw invalid("claim", "run needs one: protect this route, without failOpen or required: false");
    }
    return held.runFunction(`resumable:${this.name}`, async (context, progress) => {
      const text = await encodeInput(input);
      const source = sourceOf(driverOf(database));
      const step = { ...context.step, ...this.#schedule, function: this.name, version: RESUMABLE_SCHEMA_VERSION };
      const sql = bind(step);
      const opened = await source.use(undefined, (connection) => sql<Opened>(connection, "claimlock_open", text));
      if (opened.action === "replay") {
        return decode<Result>(opened);
      }
      progress.start();
      try {
        return await this.#finish({ ...context, step }, source, opened.input);
      } catch (cause) {
        const failed = await source
          .use(undefined, (connection) => sql<Failed>(connection, "claimlock_fail"))
          .catch((): Failed => ({ action: "keep" }));
        if (failed.action === "discard") {
          progress.discard();
          throw cause;
        }
        if (failed.action === "replay") {
          warn(`${this.#describe(step)} failed, but already has a result, which is returned`, cause);
          return decode<Result>(failed);
        }
        const error = new CallPending(this.name, String(context.step.id), { cause });
        error.message = `${this.#describe(step)} is pending: resume continues it, as does a retry with the same key`;
        warn(error.message, cause);
        context.onPending(error);
        throw error;
      }
    });
  }

  /**
   * Runs the unfinished functions of this name that are due, one at a time. Call it about every minute, from any
   * number of processes. It needs no Claimlock server, and rejects only if it cannot take the next function.
   *
   * @param database - As for {@link Steps.callOnce}.
   */
  async resume(database: Database, { limit = 100, signal }: ResumeOptions = {}): Promise<ResumeCounts> {
    positive(limit, "limit");
    const source = sourceOf(driverOf(database));
    const counts = { finished: 0, failed: 0 };
    while (counts.finished + counts.failed < limit && !signal?.aborted) {
      const taken = await source.use(undefined, (connection) =>
        new Sql(connection, {}).call<Taken>("claimlock_take", this.name),
      );
      if (taken.action === "none") {
        break;
      }
      try {
        await this.#finish({ step: taken.step, lateWrites: this.#lateWrites, checkLease() {} }, source, taken.input);
        counts.finished++;
      } catch (error) {
        warn(`${this.#describe(taken.step)} failed when it was resumed`, error);
        counts.failed++;
      }
    }
    return counts;
  }

  /** Runs the function, and returns the first result that was stored. */
  async #finish(context: Omit<StepContext, "onPending">, source: ConnectionSource, input: string): Promise<Result> {
    const { step } = context;
    // The claim hears only of the function's outcome, so each step has a runner of its own.
    const next = (done: ReadonlySet<string>) =>
      new StepRunner({ ...context, step: { ...step, resumable: step.id, done: [...done] }, onPending() {} });
    const run = await runSteps({ id: step.id, key: step.key, scope: step.scope, next }, (steps) =>
      this.work(steps, JSON.parse(input)),
    );
    const { result, types } = await encode(run.result);
    const sql = bind({ ...step, done: [...run.done] });
    return decode(
      await source.use(NO_LIMIT, (connection) => sql<Replay>(connection, "claimlock_close", result, types)),
    );
  }

  #describe({ id }: StepArguments): string {
    return `function ${JSON.stringify(this.name)} with ID ${id}`;
  }
}

function positive(value: number, name: string): number {
  if (!(Number.isFinite(value) && value > 0)) {
    throw invalid(name, `expected a positive number, got ${value}`);
  }
  return Math.ceil(value);
}
