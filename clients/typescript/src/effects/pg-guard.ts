import { AsyncLocalStorage, AsyncResource } from "node:async_hooks";
import { ClaimlockError } from "../errors.js";
import { invalid } from "../util/invalid-argument.js";
import { diagnosticsOf, IN_FAILED_TRANSACTION } from "./diagnostics.js";
import { type Driver, has, pgExecutor } from "./drivers.js";
import { noteQuery, withPgHooks } from "./pg-discovery.js";
import type { PgDatabase, SqlExecutor } from "./types.js";

type Query = (...args: unknown[]) => unknown;

interface Step {
  readonly reference: string;
  isOpen(connection: SqlExecutor): Promise<boolean>;
  state?: "begun" | "finished" | "failed";
}

/** The innermost step on each connection. */
const current = new AsyncLocalStorage<ReadonlyMap<QueryGuard, Step>>();
/** Keyed by the guard's own function, because an application may replace or restore a client's `query`. */
const guards = new WeakMap<Query, QueryGuard>();

/**
 * Runs all statements of a `once`. On a node-postgres client, they are refused after the transaction has ended.
 *
 * @param body - Receives a function that returns that client, if any, once the first statement has been sent.
 */
export async function inTransaction<T>(
  { kind, handle }: Driver,
  step: Step,
  body: (client: () => PgDatabase | undefined) => Promise<T>,
): Promise<T> {
  if (kind === "postgres.js" && !(has(handle, "savepoint") && has(handle, "cancel"))) {
    // Its rollback cannot be observed, so it must refuse later statements itself. `cancel` identifies a version that does.
    throw invalid(
      "transaction",
      "once needs a transaction from `begin` of postgres.js 4.4 or newer. Older versions can commit a callback's writes " +
        "after a rollback, also behind an SqlExecutor, so a retry would repeat them: upgrade `postgres`, or use node-postgres",
    );
  }
  const steps = new Map(current.getStore());
  let leave: (() => void) | undefined;
  let entered: PgDatabase | undefined;
  const statements = () => body(() => entered);
  const enter = (client: PgDatabase) => {
    entered = client;
    const guard = guards.get(Object.getOwnPropertyDescriptor(client, "query")?.value) ?? new QueryGuard(client);
    steps.set(guard, step);
    leave = guard.register(step);
  };
  const onBegin = (client: PgDatabase) => {
    enter(client);
    step.state = "begun";
  };
  const isClient = "escapeLiteral" in handle && "query" in handle;
  if (isClient) {
    enter(handle as PgDatabase);
  } else if (kind !== "executor") {
    return statements();
  }
  try {
    const result = await current.run(steps, () => (isClient ? statements() : withPgHooks({ onBegin }, statements)));
    step.state = "finished";
    return result;
  } catch (error) {
    step.state = "failed";
    throw error;
  } finally {
    leave?.();
  }
}

/** Starts background work whose statements belong to no `once`, even if a callback started it. */
export function outsideSteps<T>(work: () => T): T {
  return current.run(new Map(), work);
}

/**
 * Wraps a client's `query`, which would autocommit a callback's statements after other code has sent ROLLBACK. A step's
 * statement that follows a foreign one waits for a check of the transaction, and all later statements queue behind it.
 * The wrapper stays, because a failed callback may leave tasks running.
 */
class QueryGuard {
  readonly #original: Query;
  readonly #running = new Map<string, Step>();
  /** The step that sent the latest statement within its transaction. */
  #confirmed: Step | undefined;
  #queue: Promise<unknown> | undefined;

  constructor(client: PgDatabase) {
    this.#original = client.query.bind(client) as Query;
    const query: Query = (...args) => {
      const step = current.getStore()?.get(this);
      // The original may have been bound before the discovery's wrapper was installed.
      noteQuery(client, args[0]);
      return this.#query(step, args);
    };
    guards.set(query, this);
    Object.defineProperty(client, "query", { value: query, writable: true, configurable: true });
  }

  /** Returns the function to call when the step has ended. */
  register(step: Step): () => void {
    // Replaces an earlier use of the name, which the database cannot tell from this one.
    this.#running.set(step.reference, step);
    return () => {
      if (this.#running.get(step.reference) === step) {
        this.#running.delete(step.reference);
      }
    };
  }

  #query(step: Step | undefined, given: unknown[]): unknown {
    // node-postgres calls back in the async context of its socket.
    const args = step ? given.map((arg) => (isFunction(arg) ? AsyncResource.bind(arg) : arg)) : given;
    if (this.#queue === undefined && this.#admit(step)) {
      return this.#original(...args);
    }
    const sent = Promise.resolve(this.#queue).then(async () => {
      if (!this.#admit(step)) {
        await this.#confirm(step as Step);
      }
      return { result: this.#original(...args) };
    });
    const dequeue = () => {
      this.#queue = this.#queue === queue ? undefined : this.#queue;
    };
    const queue: Promise<void> = sent.then(dequeue, dequeue);
    this.#queue = queue;
    return deferredResult(args, sent);
  }

  /** Records the sender of the next statement, or returns false if its transaction must be checked first. */
  #admit(step: Step | undefined): boolean {
    if (step?.state === "begun" || step?.state === "failed") {
      return this.#confirmed === step;
    }
    if (step !== undefined) {
      step.state ??= "begun";
    }
    this.#confirmed = step;
    return true;
  }

  async #confirm(step: Step): Promise<void> {
    this.#confirmed = undefined;
    const connection = pgExecutor({ query: this.#original } as PgDatabase);
    try {
      if (this.#running.get(step.reference) !== step || !(await step.isOpen(connection))) {
        throw new ClaimlockError("INVALID", "the transaction of this once has ended, so its statement was not sent");
      }
      this.#confirmed = step;
    } catch (error) {
      // A failed transaction accepts no write, and the statement may be ROLLBACK TO SAVEPOINT.
      if (diagnosticsOf(error).code !== IN_FAILED_TRANSACTION) {
        throw error;
      }
    }
  }
}

/** Returns and fails like each form of `query`: with a query object such as a cursor, a callback, or a promise. */
function deferredResult(args: unknown[], sent: Promise<{ result: unknown }>): unknown {
  const config = Object(args[0]);
  const callback = [...args, config.callback].find(isFunction);
  if (isFunction(config.submit)) {
    sent.catch(callback ?? ((error) => config.handleError(error)));
    return config;
  }
  return callback ? void sent.catch(callback) : sent.then(({ result }) => result);
}

function isFunction(value: unknown): value is Query {
  return typeof value === "function";
}
