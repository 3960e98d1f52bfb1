import { InFlight } from "../errors.js";
import { backoff } from "../util/late-retries.js";
import { now, sleep } from "../util/time.js";
import { diagnosticsOf, IN_FAILED_TRANSACTION, isPoolTimeout, isTransient } from "./diagnostics.js";
import type { LateWrite, LateWrites } from "./late-writes.js";
import { type ConnectionSource, NO_LIMIT } from "./pools.js";
import type { Replay, StoredResult } from "./result.js";
import { type StepCall, warn } from "./sql.js";
import type { SqlExecutor } from "./types.js";

/** How long `callOnce` itself retries recording a result. */
const RECORD_TIMEOUT = 10_000;

export type Intent =
  Replay | { action: "run"; tries: number } | { action: "recover"; tries: number; may_rerun: boolean };

interface InvocationContext {
  readonly id: string;
  readonly reference: string;
  readonly sql: StepCall;
  readonly source: ConnectionSource;
  readonly starvationTimeout: number | undefined;
  readonly lateWrites: LateWrites;
  readonly isResumed: boolean;
  checkLease(): void;
}

/** The statements of one use of `callOnce`. Those that must not be lost become late writes if they fail. */
export class Invocation {
  readonly #context: InvocationContext;

  constructor(context: InvocationContext) {
    this.#context = context;
  }

  /** Records an intent. If the action is `run`, the intent is confirmed, and the caller must run the call at once. */
  async intend(notFound: number): Promise<Intent> {
    const { reference, sql, source, starvationTimeout, lateWrites, checkLease } = this.#context;
    /** The failure, if any, that may have left an intent without a mark. */
    let unmarked: { readonly error: unknown } | undefined;
    try {
      return await source.use(starvationTimeout, async (connection) => {
        await lateWrites.sendFor(reference, connection);
        const intent = await sql<Intent>(connection, "claimlock_intend", String(notFound)).catch((error) => {
          if (isTransient(error) && !(error instanceof InFlight) && !isPoolTimeout(error)) {
            unmarked = { error };
          }
          throw error;
        });
        if (intent.action === "run") {
          try {
            await sql(connection, "claimlock_confirm", String(intent.tries));
            checkLease();
          } catch (failure) {
            await sql(connection, "claimlock_unsent", String(intent.tries)).catch((error) => {
              unmarked = { error };
            });
            throw failure;
          }
        }
        return intent;
      });
    } finally {
      if (unmarked !== undefined) {
        await this.#withdraw(unmarked.error);
      }
    }
  }

  /** Records that `run` declared no effect. */
  async markUnsent(tries: number): Promise<void> {
    const { sql, source, starvationTimeout } = this.#context;
    try {
      await source.use(starvationTimeout, (connection) => sql(connection, "claimlock_unsent", String(tries)));
    } catch (error) {
      await this.#withdraw(error);
      throw error;
    }
  }

  /** Returns the first result that was recorded for the call. */
  async record(tries: number, result: string, types: string): Promise<StoredResult> {
    const { reference, sql, source, lateWrites } = this.#context;
    const send = (connection: SqlExecutor) =>
      sql<StoredResult>(connection, "claimlock_record", String(tries), result, types);
    let deadline = now() + RECORD_TIMEOUT;
    for (let retries = 0; ; retries++) {
      // Time spent waiting for a busy pool does not count.
      const queuedAt = now();
      try {
        return await source.use(NO_LIMIT, (connection) => {
          deadline += now() - queuedAt;
          return send(connection);
        });
      } catch (error) {
        if (!isTransient(error)) {
          throw error;
        }
        if (isPoolTimeout(error)) {
          deadline += now() - queuedAt;
        } else if (source.isConnection || now() >= deadline) {
          const report = (last: unknown) =>
            warn(`the result of call ${reference} may not be recorded; a retry looks it up with recover`, last);
          lateWrites.add({ reference, send, report }, source, error);
          throw error;
        }
        await sleep(Math.min(backoff(retries), deadline - now()));
      }
    }
  }

  /** Marks this invocation's intent as unsent, even if that intent is still on its way. Never rejects. */
  async #withdraw(cause: unknown): Promise<void> {
    const { reference, sql, source, starvationTimeout, lateWrites } = this.#context;
    const send = (connection: SqlExecutor) => sql(connection, "claimlock_withdraw");
    let error = cause;
    if (!(source.mayQueue && source.isPool)) {
      try {
        await source.use(source.isPool ? NO_LIMIT : starvationTimeout, send);
        return;
      } catch (failure) {
        error = failure;
      }
    }
    // The intent was part of the caller's transaction, which can only roll back.
    if (diagnosticsOf(error).code === IN_FAILED_TRANSACTION) {
      return;
    }
    const write: LateWrite = { reference, send, report: (last) => this.#reportUnsent(last) };
    // A resumer has no `close` at which to report the write, so its process may exit without notice.
    if (source.isPool && !this.#context.isResumed) {
      lateWrites.add(write, source, error);
    } else {
      write.report(error);
      lateWrites.add({ ...write, report() {} }, source, error);
    }
  }

  #reportUnsent(error: unknown): void {
    const { id, reference } = this.#context;
    const remedy = `If so, run: SELECT claimlock_resolve_unsent('${reference}', '${id}');`;
    warn(`call ${reference} was not sent, but may stay pending. ${remedy}`, error);
  }
}
