/** Adapts a PostgreSQL driver. node-postgres, postgres.js, Drizzle and Prisma need no adapter. */
export interface SqlExecutor {
  /**
   * Runs one statement with text parameters (`$1`, …, in order), and returns its only value, if any. It must read the
   * reply to its end, and must not retry. A database error, or one that it wraps, must have its SQLSTATE in `code`.
   */
  queryText(statement: string, parameters: readonly string[]): Promise<string | undefined>;
  /**
   * Set it if each statement takes a connection from a pool. The client then retries a failed statement in the
   * background, and a `Resumer` accepts the executor. Otherwise it is not used after `callOnce` has ended.
   */
  readonly isPool?: boolean | undefined;
}

/** A `Client` or `Pool` of node-postgres. */
export type PgDatabase = {
  query(config: { text: string; values: string[]; rowMode: "array" }): Promise<{ rows: unknown[][] }>;
} & ({ escapeLiteral(text: string): string } | { readonly totalCount: number });

/** A `PrismaClient` or its interactive transaction. */
export interface PrismaDatabase {
  $queryRawUnsafe(statement: string, ...parameters: string[]): PromiseLike<unknown>;
}

/** The `sql` of postgres.js, or that of one of its transactions. */
export interface PostgresJsDatabase {
  readonly typed: unknown;
  unsafe(statement: string, parameters: string[]): { values(): PromiseLike<unknown[][]> };
}

/** A Drizzle database or transaction, on node-postgres or postgres.js. */
export interface DrizzleDatabase {
  readonly _: { readonly session: object };
}

/** A connection, transaction or pool of the database to which `claimlock schema` was applied. */
export type Database = SqlExecutor | PgDatabase | PostgresJsDatabase | DrizzleDatabase | PrismaDatabase;

/** Returned by {@link ExternalCall.recover} if the provider does not know the reference. */
export const NOT_FOUND: unique symbol = Symbol.for("claimlock.notFound");

// The indexed type stops `recover` from adding NOT_FOUND to T. TypeScript widens a returned NOT_FOUND to `symbol`.
/** A call's result, or {@link NOT_FOUND}. */
export type Recovered<T> = [T][T extends unknown ? 0 : never] | symbol;

/** Options for {@link Steps.once} and {@link Fence.fence}. */
export interface TransactionOptions {
  /**
   * PostgreSQL ends the session if this transaction is idle for so many milliseconds; 0 disables that. Default: the
   * session's `idle_in_transaction_session_timeout` if under a day, otherwise twice the lease and at least 60 s.
   */
  idleTimeout?: number | undefined;
}

/** Checks stored JSON against today's code. Types do not exist at run time, so nothing else notices a renamed member. */
export interface Parsing<T> {
  /**
   * Validates the stored value and returns a copy with the members that your code knows, as Zod's `parse` does. If it
   * drops a member, a strict function fails. A bare step's replay fails if it also reads a member that is missing, as after
   * a rename. It must be synchronous and free of effects, because it may be called again with a member removed.
   */
  parseStored?(stored: unknown): T;
}

/** The argument of {@link Steps.callOnce}. */
export interface ExternalCall<T> extends Parsing<T> {
  /** Makes the call, without retries. Return a definite decline as a result. Throw `NoEffect` if nothing was sent. */
  run(reference: string): PromiseLike<T> | T;
  /** Looks up an earlier call, and returns its result or {@link NOT_FOUND}. Null and undefined leave it pending. */
  recover(reference: string): PromiseLike<Recovered<T>> | Recovered<T>;
  /**
   * States that `run` sends the reference as an idempotency key, which the provider keeps for twice this many
   * milliseconds. Within that time, a call that is not found is sent again at once. It cannot be combined
   * with `rerunAfter`. Default: never.
   */
  resendWithin?: number | undefined;
  /**
   * Runs again if a call that started this many milliseconds ago is not found, so a slower call happens twice. At least
   * the lease. Default: never.
   */
  rerunAfter?: number | undefined;
  /**
   * Fails before the call if the pool hands out no connection and receives none back for so many milliseconds. Default:
   * the `connectionTimeoutMillis` of a node-postgres pool, or 10 s. For Prisma, and an {@link SqlExecutor} on any
   * other pool, the default is their own limit, if any.
   */
  starvationTimeout?: number | undefined;
}

/**
 * The steps of a claim. Each needs its own name, which must be the same on every try, and has a result of at most
 * 64 KiB. While a step's outcome is unknown, the claim cannot be completed, even if the step's error is caught.
 */
export interface Steps {
  /** The ID to send to a provider: 32 hex digits, the same for every attempt at this key, in every client. */
  reference(name: string): string;
  /**
   * Runs `work` in the caller's open transaction, unless an earlier attempt has committed it. Returns the stored result.
   * The claim cannot be completed while that transaction is open.
   *
   * @throws InFlight if another attempt's transaction is still open.
   * @throws Mismatch if the key has steps of a different request.
   * @throws LeaseLost if the claim is no longer held.
   * @throws ClaimlockError of kind `INVALID` for a missing schema, a repeated name or no open transaction.
   */
  once<D extends Database, T>(
    transaction: D,
    name: string,
    work: (transaction: D) => PromiseLike<T> | T,
    options?: TransactionOptions & Parsing<T>,
  ): Promise<T>;
  /**
   * Starts an external call at most once. Later attempts receive its result, or look it up with `recover`.
   *
   * @param database - A small pool that only `callOnce` uses, or a connection that is not in a transaction.
   * @throws CallPending if the call's outcome is unknown.
   * @throws ClaimlockError of kind `UNAVAILABLE` and reason `POOL_STARVATION` after `starvationTimeout`.
   * @throws ClaimlockError of kind `INVALID` if the call has happened, but its result cannot be stored.
   * @throws the errors of {@link once}.
   */
  callOnce<T>(database: Database, name: string, call: ExternalCall<T>): Promise<T>;
}

/** The steps of a resumable function. Await each before the next, commit it, and let its errors propagate. */
export interface ResumableSteps extends Pick<Steps, "once" | "callOnce"> {
  /** The key of the request that started the function. */
  readonly key: string;
  /** The scope of that key. */
  readonly scope: string;
}

/** The code of a resumable function. It may run many times, also concurrently, so every effect belongs in a step. */
export type ResumableWork<Input, Result> = (steps: ResumableSteps, input: Input) => PromiseLike<Result> | Result;

/** Protects a transaction against stale lock holders. */
export interface Fence {
  /**
   * Call it first in an open transaction. A later holder cannot pass its own fence until that transaction ends.
   *
   * @throws LeaseLost if a lock is no longer held. The transaction can then only roll back.
   * @throws ClaimlockError of kind `INVALID` for a missing schema, a shared lock or no open transaction.
   */
  fence(transaction: Database, options?: TransactionOptions): Promise<void>;
}
