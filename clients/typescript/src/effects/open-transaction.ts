/** Tells whether the caller's transaction, in which a bare `once` has run, is still open. */
import type { EventEmitter } from "node:events";
import { withTimeout } from "../util/time.js";
import { diagnosticsOf, IN_FAILED_TRANSACTION } from "./diagnostics.js";
import { type Driver, pgExecutor } from "./drivers.js";
import type { PgDatabase, SqlExecutor } from "./types.js";

const TRANSACTION_ID = "SELECT CAST(pg_current_xact_id_if_assigned() AS text)";
/** An ended transaction refuses a statement at once, but in an open one it may queue behind the caller's. */
const PROBE_TIMEOUT = 1_000;

/** Counts the transactions that have ended on each node-postgres connection. */
const counters = new WeakMap<EventEmitter, { ended: number }>();

/**
 * Call it in the transaction. Returns a function that checks it without waiting for its end.
 *
 * @param client - The node-postgres client behind the driver, if any.
 */
export async function watchTransaction(
  { kind, executor }: Driver,
  client: (PgDatabase & { connection?: EventEmitter }) | undefined,
): Promise<() => Promise<boolean>> {
  if (typeof client?.connection?.prependListener === "function") {
    // After the transaction, another request may be using the client, so it must not be asked.
    const counter = counterOf(client.connection);
    const { ended } = counter;
    // The probe fails if the caller has rolled back by closing the client.
    return async () => counter.ended === ended && probe(pgExecutor(client));
  }
  // These refuse the statements of an ended transaction.
  if (kind === "postgres.js" || kind === "Prisma") {
    return () => probe(executor);
  }
  const id = await executor.queryText(TRANSACTION_ID, []);
  return () => probe(executor, id);
}

function counterOf(connection: EventEmitter): { ended: number } {
  const known = counters.get(connection);
  if (known !== undefined) {
    return known;
  }
  const counter = { ended: 0 };
  counters.set(connection, counter);
  connection.prependListener("readyForQuery", ({ status }) => {
    counter.ended += Number(status === "I");
  });
  // COMMIT AND CHAIN leaves the connection in another transaction.
  connection.prependListener("commandComplete", ({ text }) => {
    counter.ended += Number(text === "COMMIT");
  });
  return counter;
}

/** Whether the executor accepts a statement, and is in the transaction `id` if that is given. */
async function probe(executor: SqlExecutor, id?: string): Promise<boolean> {
  try {
    const reply = executor.queryText(TRANSACTION_ID, []).then((current) => id === undefined || current === id);
    return (await withTimeout(PROBE_TIMEOUT, reply, { keepsAlive: true })) ?? true;
  } catch (error) {
    return diagnosticsOf(error).code === IN_FAILED_TRANSACTION;
  }
}
