import { randomUUID } from "node:crypto";
import { CallPending, ClaimlockError, Mismatch } from "../errors.js";
import { effectOfFailure } from "../idempotency/effect.js";
import { checkOptions } from "../util/check-options.js";
import { checkWork } from "../util/check-work.js";
import { invalid } from "../util/invalid-argument.js";
import { diagnosticsOf } from "./diagnostics.js";
import { driverOf } from "./drivers.js";
import { Invocation } from "./invocation.js";
import type { LateWrites } from "./late-writes.js";
import { watchTransaction } from "./open-transaction.js";
import { inTransaction } from "./pg-guard.js";
import { resumerSourceOf, sourceOf } from "./pools.js";
import { encode, type Replay, type StoredResult } from "./result.js";
import { inSpan, type StepSpan } from "./spans.js";
import { bind, inFlight, referenceOf, type StepArguments, type StepCall, warn, wholeMilliseconds } from "./sql.js";
import { type Rule, restore } from "./stored-value.js";
import { BARE_CHECKS, type Checks } from "./strictness.js";
import {
  type Database,
  type ExternalCall,
  NOT_FOUND,
  type Parsing,
  type SqlExecutor,
  type Steps,
  type TransactionOptions,
} from "./types.js";

/** What steps need from their claim, or from a resumer. */
export interface StepContext {
  /** The arguments that all of the steps share. */
  readonly step: StepArguments;
  readonly lateWrites: LateWrites;
  /** Whether the claim has had an earlier attempt. */
  readonly isRetry?: boolean;
  /** Set for the steps of a resumable function. */
  readonly checks?: Checks;
  checkLease(): void;
  onPending(error: CallPending): void;
}

/** A run calls `start` before its function, and `discard` if the function has not begun. */
export type FunctionProgress = { start(): void; discard(): void };

/** Runs a resumable function. */
export type FunctionBody<T> = (context: StepContext, progress: FunctionProgress) => Promise<T>;

/** Why a claim must not be completed. */
export interface Unresolved {
  readonly error: unknown;
  /** Whether every unresolved step is a mismatch, and no callback has run. */
  readonly isOnlyMismatch: boolean;
}

interface Step {
  readonly name: string;
  /** The earlier, failed uses of its name, which are resolved with it. */
  readonly retries: readonly Step[];
  failure?: { readonly error: unknown };
}

/** Runs the steps of one grant, and tracks those whose outcome it does not know. */
export class StepRunner implements Steps {
  readonly #context: StepContext;
  /** The resumable functions that are running or have returned. */
  readonly #functions = new Set<string>();
  readonly #unresolved = new Set<Step>();
  readonly #checks: Checks;
  /** For each bare `once` that has written, whether its transaction is still open. */
  readonly #transactions = new Map<string, () => Promise<boolean>>();
  #hasRunCallback = false;

  constructor(context: StepContext) {
    this.#context = context;
    this.#checks = context.checks ?? BARE_CHECKS;
  }

  /** Whether {@link checkTransactions} has anything to check. */
  get hasTransactions(): boolean {
    return this.#transactions.size > 0;
  }

  /** Makes each `once` whose transaction is still open unresolved, because it could yet roll back. */
  async checkTransactions(): Promise<void> {
    const checks = Array.from(this.#transactions, async ([name, isOpen]) => {
      const wasOpen = await isOpen();
      this.#transactions.delete(name);
      if (wasOpen) {
        const error = invalid(
          "transaction",
          `that of step ${JSON.stringify(name)} is still open, and could roll back after the result was stored. Commit before ` +
            "the work returns or responds, as in `(claim) => transaction((tx) => claim.once(tx, …))`",
        );
        this.#unresolved.add({ name, retries: [], failure: { error } });
      }
    });
    await Promise.all(checks);
  }

  /** `cause` is the error, if any, with which the work has ended. */
  unresolved(cause?: unknown): Unresolved | undefined {
    const errors = Array.from(this.#unresolved, ({ name, failure }) => {
      const message = `the work ended while step ${JSON.stringify(name)} was running: await every step`;
      return failure ? failure.error : Object.assign(inFlight(this.#context.step.key), { message, cause });
    });
    if (errors.length === 0) {
      return undefined;
    }
    return {
      error: errors.find((error) => error instanceof CallPending) ?? errors[0],
      isOnlyMismatch: !this.#hasRunCallback && errors.every((error) => error instanceof Mismatch),
    };
  }

  reference(name: string): string {
    const { claim, request } = this.#context.step;
    if (typeof name !== "string") {
      throw invalid("name", `expected a string, got ${typeof name}`);
    }
    if (!claim || !request) {
      throw new ClaimlockError("DEFECT", "the server sent no identity for this claim");
    }
    return referenceOf(Buffer.from(claim, "hex"), name);
  }

  once<D extends Database, T>(
    transaction: D,
    name: string,
    work: (transaction: D) => PromiseLike<T> | T,
    options: TransactionOptions & Parsing<T> = {},
  ): Promise<T> {
    return this.#traced("once", name, async (step, span) => {
      checkWrite(work, options);
      const idleTimeout = wholeMilliseconds(options.idleTimeout, "idleTimeout");
      const sql = this.#bind(name, { idle_timeout_ms: idleTimeout });
      const driver = driverOf(transaction);
      const isOpen = async (connection: SqlExecutor) =>
        (await sql<{ is_open: boolean }>(connection, "claimlock_is_open")).is_open;
      return inTransaction(driver, { reference: this.reference(name), isOpen }, async (client) => {
        // A retried transaction replaces the earlier one.
        this.#transactions.delete(name);
        const begun = await sql<Replay | { action: "run" }>(driver.executor, "claimlock_begin");
        if (begun.action !== "run") {
          return this.#restore(name, begun, options);
        }
        this.#checks.beforeEffect?.(name);
        this.#context.checkLease();
        this.#hasRunCallback = true;
        this.#resolve(step);
        span.outcome = "ran";
        const stored = await encode(await work(transaction));
        const decoded = this.#restore(name, stored, options, this.#checks.write);
        await sql(driver.executor, "claimlock_finish", stored.result, stored.types);
        // The database checks the steps of a resumable function.
        if (this.#context.checks === undefined) {
          this.#transactions.set(name, await watchTransaction(driver, client()));
        }
        return decoded;
      });
    });
  }

  callOnce<T>(database: Database, name: string, call: ExternalCall<T>): Promise<T> {
    return this.#traced("call_once", name, async (step, span) => {
      checkCall(call);
      const invocation = this.#invocation(database, name, call);
      let intent = await invocation.intend(0);
      const outcomeOfRun = intent.action === "recover" ? "resent" : "ran";
      if (intent.action === "recover") {
        const found = await this.#recover(step, call);
        if (found !== NOT_FOUND) {
          span.outcome = "recovered";
          return this.#record(step, invocation, 0, found, call);
        }
        if (intent.may_rerun) {
          intent = await invocation.intend(intent.tries);
        }
      }
      switch (intent.action) {
        case "replay":
          return this.#restore(name, intent, call);
        case "run":
          span.outcome = outcomeOfRun;
          return this.#run(step, invocation, intent.tries, call, outcomeOfRun === "resent");
        default:
          throw this.#pending(step);
      }
    });
  }

  /** To the claim, a run of a resumable function is one step. */
  runFunction<T>(name: string, body: FunctionBody<T>): Promise<T> {
    return this.#track(name, async (step) => {
      const context = { ...this.#context, step: this.#arguments(name) };
      if (this.#functions.has(name)) {
        throw invalid("run", `this attempt has already run ${JSON.stringify(name)}: call it again only after it fails`);
      }
      this.#functions.add(name);
      const start = () => {
        this.#hasRunCallback = true;
      };
      try {
        return await body(context, { start, discard: () => this.#resolve(step) });
      } catch (error) {
        this.#functions.delete(name);
        throw error;
      }
    });
  }

  #invocation(database: Database, name: string, call: ExternalCall<unknown>): Invocation {
    const { resendWithin, rerunAfter, starvationTimeout } = call;
    if (starvationTimeout !== undefined && !(typeof starvationTimeout === "number" && starvationTimeout > 0)) {
      throw invalid("starvationTimeout", `expected a positive number of milliseconds, got ${starvationTimeout}`);
    }
    const id = randomUUID();
    const isResumed = this.#context.step.is_resumed === true;
    return new Invocation({
      id,
      reference: this.reference(name),
      sql: this.#bind(name, {
        invocation: id,
        resend_within_ms: wholeMilliseconds(resendWithin, "resendWithin"),
        rerun_after_ms: wholeMilliseconds(rerunAfter, "rerunAfter"),
      }),
      source: (isResumed ? resumerSourceOf : sourceOf)(driverOf(database)),
      starvationTimeout,
      lateWrites: this.#context.lateWrites,
      isResumed,
      checkLease: this.#context.checkLease,
    });
  }

  async #recover(step: Step, call: ExternalCall<unknown>): Promise<unknown> {
    this.#hasRunCallback = true;
    try {
      const found = await call.recover(this.reference(step.name));
      if (found === undefined || found === null) {
        throw new TypeError(`recover returned ${found}: return the call's result or NOT_FOUND`);
      }
      return found;
    } catch (error) {
      throw this.#pending(step, error);
    }
  }

  async #run<T>(
    step: Step,
    invocation: Invocation,
    tries: number,
    call: ExternalCall<T>,
    isResend: boolean,
  ): Promise<T> {
    const unsent = async (error: unknown): Promise<never> => {
      await invocation.markUnsent(tries).catch((failure) => Promise.reject(this.#pending(step, failure)));
      this.#resolve(step);
      throw error;
    };
    try {
      // Only the intent shows that no earlier run has sent the call.
      if (!isResend) {
        this.#checks.beforeEffect?.(step.name, call);
      }
    } catch (error) {
      return unsent(error);
    }
    this.#hasRunCallback = true;
    const effectOf = effectOfFailure();
    let value: unknown;
    try {
      value = await call.run(this.reference(step.name));
    } catch (error) {
      if (effectOf(error) !== "none") {
        throw this.#pending(step, error);
      }
      return unsent(error);
    }
    return this.#record(step, invocation, tries, value, call);
  }

  async #record<T>(step: Step, invocation: Invocation, tries: number, value: unknown, call: Parsing<T>): Promise<T> {
    const { result, types } = await encode(value).catch((error) =>
      Promise.reject(this.#unstorable(step, value, error)),
    );
    const first = await invocation.record(tries, result, types).catch((error) => {
      // The database enforces the size limit.
      throw diagnosticsOf(error).code === "CL011" ? this.#unstorable(step, value, error) : this.#pending(step, error);
    });
    return this.#restore(step.name, first, call, this.#checks[first.result === result ? "call" : "replay"]);
  }

  #restore<T>(name: string, stored: StoredResult, parsing: Parsing<T>, rule: Rule = this.#checks.replay): T {
    return restore(stored, `result of step ${JSON.stringify(name)}`, parsing, rule);
  }

  #traced<T>(
    operation: "once" | "call_once",
    name: string,
    body: (step: Step, span: StepSpan) => Promise<T>,
  ): Promise<T> {
    return this.#track(name, (step) =>
      inSpan(operation, name, (span) => {
        span.reference = span.traceparent && this.reference(name);
        return body(step, span);
      }),
    );
  }

  /** The step is unresolved until `body` returns or resolves it. */
  async #track<T>(name: string, body: (step: Step) => Promise<T>): Promise<T> {
    const step: Step = { name, retries: [...this.#unresolved].filter((other) => other.name === name && other.failure) };
    this.#unresolved.add(step);
    const effectOf = effectOfFailure();
    try {
      const result = await body(step);
      this.#resolve(step);
      return result;
    } catch (error) {
      step.failure = { error };
      // Uses up a NoEffect, so that it does not free the whole claim.
      effectOf(error);
      throw error;
    }
  }

  #resolve(step: Step): void {
    for (const resolved of [step, ...step.retries]) {
      this.#unresolved.delete(resolved);
    }
  }

  #arguments(name: string): StepArguments {
    return { ...this.#context.step, id: this.reference(name), name };
  }

  #bind(name: string, options: object): StepCall {
    return bind({ ...this.#arguments(name), ...options });
  }

  #unstorable({ name }: Step, value: unknown, cause: unknown): ClaimlockError {
    const call = `call ${JSON.stringify(name)} with reference ${this.reference(name)}`;
    const type = Object(value).constructor?.name ?? typeof value;
    const message =
      `${call} has happened, but its result of type ${type} cannot be stored (${Object(cause).message}). ` +
      "Make run and recover return an ID, and then retry with the same key";
    warn(message);
    return new ClaimlockError("INVALID", message, { cause });
  }

  #pending({ name }: Step, cause?: unknown): CallPending {
    const error = new CallPending(name, this.reference(name), { cause });
    warn(error.message, cause);
    this.#context.onPending(error);
    return error;
  }
}

export function checkWrite(work: (transaction: never) => unknown, options: object): void {
  checkWork(work);
  checkOptions("once", options, ["idleTimeout", "parseStored"]);
}

export function checkCall(call: ExternalCall<unknown>): void {
  if (typeof call?.recover !== "function") {
    throw invalid("recover", "pass a function that looks up the reference, and returns its result or NOT_FOUND");
  }
  checkWork(call.run);
  // The other members of a class's instance are its own state. The test also holds for another realm's objects, as under Jest.
  if (Object.getPrototypeOf(Object.getPrototypeOf(call) ?? call) === null) {
    checkOptions("callOnce", call, [
      "run",
      "recover",
      "parseStored",
      "resendWithin",
      "rerunAfter",
      "starvationTimeout",
    ]);
  }
  // The rules of `claimlock_intend`, so that a rehearsal finds a mistake before a later step does.
  const { resendWithin: window, rerunAfter } = call;
  if (window !== undefined && rerunAfter !== undefined) {
    throw invalid("resendWithin", "it cannot be combined with rerunAfter");
  }
  if (window !== undefined && !(typeof window === "number" && window > 0 && window <= 365 * 86_400_000)) {
    throw invalid(
      "resendWithin",
      `expected a number of milliseconds, up to 365 days; got the ${typeof window} ${window}`,
    );
  }
  if ("resend_within" in call) {
    throw invalid("resend_within", "the option is resendWithin, in milliseconds");
  }
}
