import { CallPending } from "../errors.js";
import { BackgroundTasks } from "../lease/pending-grant.js";
import { prepareTraces } from "../transport/trace.js";
import { checkOptions } from "../util/check-options.js";
import { checkWork } from "../util/check-work.js";
import { invalid } from "../util/invalid-argument.js";
import { Cancellation } from "../util/signals.js";
import { driverOf } from "./drivers.js";
import { LateWrites } from "./late-writes.js";
import { type ConnectionSource, NO_LIMIT, POLL_TIMEOUT, resumerSourceOf, sourceOf } from "./pools.js";
import { encode, encodeInput, type Replay } from "./result.js";
import { runSteps } from "./run.js";
import { errorType, inSpan, type StepSpan } from "./spans.js";
import { bind, Sql, type StepArguments, warn } from "./sql.js";
import { type FunctionProgress, type StepContext, StepRunner } from "./steps.js";
import { restore } from "./stored-value.js";
import { checksOf, ruleOf } from "./strictness.js";
import type { Database, Parsing, ResumableWork, Steps } from "./types.js";

/** Options for a {@link Resumable}. Durations are in milliseconds, and `parseStored` is for the input. */
export interface ResumableOptions<Input = never> extends Parsing<Input> {
  /**
   * Fails the run before its next step if decoding the input or a result would lose a stored member. It needs
   * `parseStored`, here for the input, and in each step for its result. By default, a function is strict, and asks for those
   * of its input and first step before it has any effect. False only warns.
   */
  strict?: boolean | undefined;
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
/** Filled in by a run, for `claimlock_fail`. */
type Failure = { failed_step?: string };
type Attempt = { context: StepContext; progress: FunctionProgress; span: StepSpan };
/** A reply of `claimlock_take`. */
export type Taken = { action: "run"; step: StepArguments; input: string; ticket: string };

/** False if the function has begun, and was not strict then. */
const IS_STRICT =
  "SELECT CAST(count(*) = 0 AS text) FROM claimlock_resumables WHERE id = $1 AND step->>'is_strict' IS DISTINCT FROM 'true'";

/** The key of a function's {@link Internals}. It is global, because a program may load two copies of this package. */
export const INTERNALS: unique symbol = Symbol.for("claimlock.resumable");

/** What the resumer and the test kit need. */
export interface Internals<Input> {
  readonly delay: number;
  readonly options: Pick<ResumableOptions<unknown>, "strict" | "parseStored">;
  decodeInput(text: string, beganStrict?: boolean): Input;
  /** Returns whether the function has finished. It never rejects. */
  resumeTaken(source: ConnectionSource, taken: Taken): Promise<boolean>;
}

/** A function whose input is stored with its steps, so that a {@link Resumer} can finish it. */
export class Resumable<Input, Result> {
  /** Identifies the function in the database. */
  readonly name: string;
  /** The function's code. A resumer starts every step but the first, so a direct charge must be the first. */
  readonly work: ResumableWork<Input, Result>;
  /**
   * A member that returned `Input` would stop `Resumable<never, unknown>` from being the type of every function.
   *
   * @hidden
   * @internal
   */
  readonly [INTERNALS]: Internals<never>;
  readonly #schedule: { delay_ms: number; give_up_ms: number };
  /** Those of resumers, which have no client, and so are never closed. */
  readonly #lateWrites = new LateWrites(new BackgroundTasks(), new Cancellation(), NO_LIMIT);

  constructor(name: string, work: ResumableWork<Input, Result>, options: ResumableOptions<Input> = {}) {
    if (typeof name !== "string" || name === "") {
      throw invalid("name", "expected a string that is not empty");
    }
    checkWork(work);
    checkOptions("Resumable", options, ["delay", "giveUpAfter", "strict", "parseStored"]);
    const { delay = 60_000, giveUpAfter = 72 * 3_600_000, strict } = options;
    if (strict && typeof options.parseStored !== "function") {
      throw invalid(
        "parseStored",
        "strict needs a function that returns the input's members, such as a Zod schema's parse",
      );
    }
    this.name = name;
    this.work = work;
    this.#schedule = { delay_ms: positive(delay, "delay"), give_up_ms: positive(giveUpAfter, "giveUpAfter") };
    this[INTERNALS] = {
      delay,
      options: { strict, parseStored: options.parseStored },
      decodeInput: (result, beganStrict) =>
        restore(
          { result, types: null },
          `input of ${JSON.stringify(name)}`,
          options,
          ruleOf(strict, beganStrict),
        ) as never,
      resumeTaken: (source, taken) => this.#resumeTaken(source, taken),
    };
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
    return held.runFunction(`resumable:${this.name}`, (context, progress) =>
      inSpan("run", this.name, (span) => this.#run({ context, progress, span }, database, input)),
    );
  }

  async #run({ context, progress, span }: Attempt, database: Database, input: Input): Promise<Result> {
    span.reference = context.step.id;
    const text = await encodeInput(input);
    const source = sourceOf(driverOf(database));
    const isStrict = this[INTERNALS].options.strict !== false;
    const own = { function: this.name, traceparent: span.traceparent, is_strict: isStrict };
    const step = { ...context.step, ...this.#schedule, ...own };
    const opened = await source.use(undefined, async (connection) => {
      // A retry decodes as a resumer would, and `claimlock_open` does not return the stored arguments.
      if (isStrict && context.isRetry) {
        // With SECURITY DEFINER functions, the role may be unable to read the table. The run then stays strict.
        const reply = await connection.queryText(IS_STRICT, [String(context.step.id)]).catch(() => "true");
        step.is_strict = reply !== "false";
      }
      return bind(step)<Opened>(connection, "claimlock_open", text);
    });
    if (opened.action === "replay") {
      return this.#result(opened);
    }
    progress.start();
    span.outcome = "ran";
    const failure: Failure = {};
    try {
      return await this.#finish({ ...context, step }, source, opened.input, failure);
    } catch (cause) {
      const failed = await report(source, { ...step, ...failure }, cause);
      if (failed.action === "discard") {
        progress.discard();
        throw cause;
      }
      if (failed.action === "replay") {
        warn(`${this.#describe(step)} failed, but already has a result, which is returned`, cause);
        return this.#result(failed);
      }
      const error = new CallPending(this.name, String(context.step.id), { cause });
      error.message = `${this.#describe(step)} is pending: resume continues it, as does a retry with the same key`;
      warn(error.message, cause);
      context.onPending(error);
      throw error;
    }
  }

  /**
   * Runs the unfinished functions of this name that are due, one at a time. Call it about every minute, from any
   * number of processes. It needs no Claimlock server, and rejects only if it cannot take the next function.
   *
   * @param database - As for {@link Steps.callOnce}.
   */
  async resume(database: Database, options: ResumeOptions = {}): Promise<ResumeCounts> {
    checkOptions("resume", options, ["limit", "signal"]);
    const { limit = 100, signal } = options;
    positive(limit, "limit");
    const source = resumerSourceOf(driverOf(database));
    const counts = { finished: 0, failed: 0 };
    while (counts.finished + counts.failed < limit && !signal?.aborted) {
      const taken = await source.use(
        undefined,
        (connection) => new Sql(connection, {}).call<Taken | { action: "none" }>("claimlock_take", this.name),
        POLL_TIMEOUT,
      );
      if (taken.action === "none") {
        break;
      }
      counts[(await this.#resumeTaken(source, taken)) ? "finished" : "failed"]++;
    }
    return counts;
  }

  async #resumeTaken(source: ConnectionSource, { step, input }: Taken): Promise<boolean> {
    const failure: Failure = {};
    const run = (span: StepSpan) => {
      span.reference = step.id;
      span.outcome = "ran";
      return this.#finish({ step, lateWrites: this.#lateWrites, checkLease() {} }, source, input, failure);
    };
    try {
      // A resumer's process may have no client, which would have loaded the API.
      await prepareTraces();
      await inSpan("resume", this.name, run, step.traceparent);
      return true;
    } catch (error) {
      warn(`${this.#describe(step)} failed when it was resumed`, error);
      await report(source, { ...step, ...failure }, error);
      return false;
    }
  }

  /** Runs the function, and returns the first result that was stored. */
  async #finish(
    context: Omit<StepContext, "onPending">,
    source: ConnectionSource,
    text: string,
    failure: Failure,
  ): Promise<Result> {
    const { step } = context;
    const { options, decodeInput } = this[INTERNALS];
    const beganStrict = step.is_strict === true;
    const input = decodeInput(text, beganStrict);
    // The claim hears only of the function's outcome, so each step has a runner of its own.
    const next = (done: ReadonlySet<string>) =>
      new StepRunner({
        ...context,
        checks: checksOf({ ...options, input }, { isFirstStep: done.size === 0, beganStrict }),
        step: { ...step, resumable: step.id, done: [...done] },
        onPending() {},
      });
    const onFailedStep = (name: string) => Object.assign(failure, { failed_step: name });
    const run = await runSteps({ id: step.id, key: step.key, scope: step.scope, next, onFailedStep }, (steps) =>
      this.work(steps, input),
    );
    const { result, types } = await encode(run.result);
    const sql = bind({ ...step, done: [...run.done] });
    return this.#result(
      await source.use(NO_LIMIT, (connection) => sql<Replay>(connection, "claimlock_close", result, types)),
    );
  }

  #result(stored: Replay): Result {
    return restore<Result>(
      stored,
      `result of ${JSON.stringify(this.name)}`,
      undefined,
      ruleOf(this[INTERNALS].options.strict),
    );
  }

  #describe({ id }: StepArguments): string {
    return `function ${JSON.stringify(this.name)} with ID ${id}`;
  }
}

/** Returns the reply of `claimlock_fail`, or `keep` if that fails too. */
function report(source: ConnectionSource, step: StepArguments, error: unknown): Promise<Failed> {
  const sql = bind({ ...step, error_type: errorType(error) });
  return source
    .use(undefined, (connection) => sql<Failed>(connection, "claimlock_fail"))
    .catch((): Failed => ({ action: "keep" }));
}

export function positive(value: number, name: string): number {
  if (!(Number.isFinite(value) && value > 0)) {
    throw invalid(name, `expected a positive number, got ${value}`);
  }
  return Math.ceil(value);
}
