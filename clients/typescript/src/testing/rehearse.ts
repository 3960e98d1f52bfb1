import { decode, encode, encodeInput, type StoredResult } from "../effects/result.js";
import { INTERNALS, type Resumable } from "../effects/resumable.js";
import { runSteps } from "../effects/run.js";
import { referenceOf } from "../effects/sql.js";
import { checkCall, checkWrite } from "../effects/steps.js";
import { restore } from "../effects/stored-value.js";
import { type Checks, checksOf } from "../effects/strictness.js";
import { type ExternalCall, NOT_FOUND, type Parsing } from "../effects/types.js";
import { ClaimlockError, NoEffect } from "../errors.js";
import { checkOptions } from "../util/check-options.js";

/** The database's limit for an input or a result. */
const MAX_BYTES = 65_536;
/** Ends a function that retries forever, or that has more steps in each run. */
const MAX_STEPS = 500;

/** Options for {@link rehearse}. */
export interface RehearsalOptions {
  /** With false, the function runs once, without interruptions. Default: true. */
  interrupt?: boolean | undefined;
  /** The value of `steps.key`. Default: `rehearsal`. */
  key?: string | undefined;
  /** The value of `steps.scope`. Default: empty. */
  scope?: string | undefined;
}

/** What {@link rehearse} has observed. */
export interface Rehearsal<Result> {
  /** The function's result, as `run` would return it. */
  readonly result: Result;
  /** The names of its steps, in order. */
  readonly steps: string[];
  /** The calls that a resumer could start: all but the function's first step. The payment must not be one of them. */
  readonly resumerCalls: string[];
}

/**
 * Plays one request on in-memory steps. It interrupts the function at each point where a process could crash, and runs
 * it again. Afterwards, assert that each of your fakes saw one effect. Transactions and pools are passed on unused.
 * A later call with `resendWithin` or `rerunAfter` that `recover` does not find is sent twice, with the same reference.
 *
 * @throws ClaimlockError of kind `INVALID` if the function breaks a rule. Other errors propagate unchanged.
 */
export async function rehearse<Input, Result>(
  resumable: Resumable<Input, Result>,
  input: Input,
  options: RehearsalOptions = {},
): Promise<Rehearsal<Result>> {
  checkOptions("rehearse", options, ["interrupt", "key", "scope"]);
  const { interrupt = true, key = "rehearsal", scope = "" } = options;
  const text = checkSize(await encodeInput(input), "the input");
  const history: History = {
    key,
    scope,
    interrupt,
    checks: (isFirstStep) => checksOf({ ...resumable[INTERNALS].options, input }, { isFirstStep, isRehearsal: true }),
    steps: [],
    tried: new Set(),
  };
  for (;;) {
    const stored = await new RehearsedRun(history).play(resumable, text);
    if (stored !== undefined) {
      const resumerCalls = history.steps.filter(({ isCall }, index) => isCall && index > 0).map(({ name }) => name);
      return { result: decode(stored), steps: history.steps.map(({ name }) => name), resumerCalls };
    }
    // Lets the clock advance, so that a name with `Date.now()` varies. Fake timers would block a `setTimeout`.
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1);
  }
}

interface Step {
  readonly name: string;
  readonly isCall: boolean;
  isSent?: boolean;
  stored?: StoredResult;
}

/** What outlives a run. `tried` has the boundaries at which a run was interrupted. */
type History = Readonly<{
  key: string;
  scope: string;
  interrupt: boolean;
  checks(isFirstStep: boolean): Checks;
  steps: Step[];
  tried: Set<string>;
}>;

class RehearsedRun {
  readonly #history: History;
  /** The index of the next step. */
  #position = 0;
  #uses = 0;
  #isInterrupted = false;
  /** Kept, because the function may catch it. */
  #mistake: ClaimlockError | undefined;
  #stop: (error: unknown) => void = () => {};

  constructor(history: History) {
    this.#history = history;
  }

  /** Returns undefined if the run was interrupted. */
  async play<Input, Result>(resumable: Resumable<Input, Result>, input: string): Promise<StoredResult | undefined> {
    const { key, scope, steps } = this.#history;
    const onSwallowed = (name: string, error: unknown) =>
      this.#fail(
        `the error of step "${name}" was swallowed: let it propagate, and return a decline as a result`,
        error,
      );
    const running = runSteps({ key, scope, next: () => this, onSwallowed }, (steps) =>
      resumable.work(steps, resumable[INTERNALS].decodeInput(input)),
    );
    try {
      const { result } = await Promise.race([running, new Promise<never>((_, reject) => (this.#stop = reject))]);
      if (this.#position < steps.length) {
        this.#varies("returned");
      }
      const stored = await this.#encode(result, resumable);
      this.#boundary("return");
      return stored;
    } catch (error) {
      // The function may have wrapped the interruption in an error of its own.
      if (this.#mistake !== undefined || !this.#isInterrupted) {
        throw this.#mistake ?? error;
      }
      return undefined;
    }
  }

  async once<D, T>(
    transaction: D,
    name: string,
    work: (transaction: D) => PromiseLike<T> | T,
    options: Parsing<T> = {},
  ): Promise<T> {
    checkWrite(work, options);
    const checks = this.#history.checks(this.#position === 0);
    const step = await this.#reach(name, false);
    checks.beforeEffect?.(name);
    step.stored ??= await this.#encode(await work(transaction), step);
    this.#position++;
    return restore(step.stored, `result of step "${name}"`, options, checks.write);
  }

  async callOnce<T>(_database: unknown, name: string, call: ExternalCall<T>): Promise<T> {
    checkCall(call);
    const checks = this.#history.checks(this.#position === 0);
    const step = await this.#reach(name, true);
    checks.beforeEffect?.(name, call);
    this.#position++;
    step.stored ??= await this.#call(step, call);
    return restore(step.stored, `result of step "${name}"`, call, checks.call);
  }

  async #call(step: Step, call: ExternalCall<unknown>): Promise<StoredResult> {
    const reference = referenceOf(Buffer.from(JSON.stringify([this.#history.scope, this.#history.key])), step.name);
    if (step.isSent) {
      const found = await call.recover(reference);
      // A first call needs a real lookup, because no resumer sends it again.
      if (found === NOT_FOUND && (call.resendWithin || call.rerunAfter) && step !== this.#history.steps[0]) {
        return this.#encode(await call.run(reference), step);
      }
      return (found ?? NOT_FOUND) === NOT_FOUND
        ? this.#fail(`recover of step "${step.name}" did not find the call`)
        : this.#encode(found, step);
    }
    step.isSent = true;
    try {
      const stored = await this.#encode(await call.run(reference), step);
      this.#boundary(`after ${step.name}`);
      return stored;
    } catch (error) {
      if (error instanceof NoEffect) {
        step.isSent = false;
        this.#position--;
      }
      throw error;
    }
  }

  async #reach(name: string, isCall: boolean): Promise<Step> {
    const { steps, tried } = this.#history;
    this.#isInterrupted = false;
    if (++this.#uses > MAX_STEPS) {
      this.#stop(new ClaimlockError("INVALID", `a run has used more than ${MAX_STEPS} steps`));
      // The function might catch an error and go on.
      await new Promise(() => {});
    }
    if (steps.slice(0, this.#position).some((step) => step.name === name)) {
      this.#fail(`the name "${name}" is used twice: give each step its own name, and retry only a step that failed`);
    }
    if (!tried.has("return")) {
      steps[this.#position] ??= { name, isCall };
    }
    const step = steps[this.#position];
    if (step?.name !== name || step.isCall !== isCall) {
      return this.#varies(`used ${isCall ? "callOnce" : "once"} "${name}"`);
    }
    // Two consecutive `once` steps may share a transaction, which an interruption would roll back.
    if (isCall || steps[this.#position - 1]?.isCall !== false) {
      this.#boundary(`before ${name}`);
    }
    return step;
  }

  #boundary(name: string): void {
    const { interrupt, tried } = this.#history;
    if (interrupt && !tried.has(name)) {
      tried.add(name);
      this.#isInterrupted = true;
      throw new Error(`simulated crash (${name}): await every step, and let this error propagate`);
    }
  }

  async #encode(value: unknown, { name }: { name: string }): Promise<StoredResult> {
    try {
      const { result, types } = await encode(value);
      return { result: checkSize(result, "it"), types };
    } catch (error) {
      return this.#fail(`the result of "${name}" cannot be stored: ${Object(error).message}`, error);
    }
  }

  #varies(action: string): never {
    const expected = this.#history.steps[this.#position];
    const earlier = expected ? `used ${expected.isCall ? "callOnce" : "once"} "${expected.name}"` : "returned";
    return this.#fail(`the steps vary between runs: one ${earlier} where the next ${action}`);
  }

  #fail(message: string, cause?: unknown): never {
    this.#mistake ??= new ClaimlockError("INVALID", message, { cause });
    throw this.#mistake;
  }
}

function checkSize(json: string, subject: string): string {
  if (Buffer.byteLength(json) > MAX_BYTES) {
    throw new ClaimlockError("INVALID", `${subject} is larger than 64 KiB: use an ID`);
  }
  return json;
}
