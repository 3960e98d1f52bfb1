/**
 * Finds the node-postgres client behind an application's executor. A callback usually writes through its ORM and not
 * through the executor, so only that client sees both its statements and a ROLLBACK. node-postgres has no hook for this.
 */
import { AsyncLocalStorage } from "node:async_hooks";
import type { PgDatabase } from "./types.js";

const listener = new AsyncLocalStorage<(client: PgDatabase) => void>();
let installing: Promise<void> | undefined;

/** Runs the statements of a `once`, and reports the client, if any, that sends the first. */
export async function findingClient<T>(found: (client: PgDatabase) => void, statements: () => Promise<T>): Promise<T> {
  installing ??= install();
  await installing;
  let isFound = false;
  return listener.run((client) => {
    if (!isFound) {
      isFound = true;
      found(client);
    }
  }, statements);
}

/** Call it with the first argument of a client's `query`. */
export function noteQuery(client: PgDatabase, query: unknown): void {
  const found = listener.getStore();
  if (found !== undefined && String(Object(query).text ?? query).includes("claimlock_begin(")) {
    found(client);
  }
}

async function install(): Promise<void> {
  try {
    const { prototype } = (await import(/* webpackIgnore: true */ "pg")).default.Client;
    const { query } = prototype;
    Object.assign(prototype, {
      query(this: PgDatabase, ...args: unknown[]): unknown {
        noteQuery(this, args[0]);
        return Reflect.apply(query, this, args);
      },
    });
  } catch {
    // The optional dependency is not installed, so the executor uses another driver.
  }
}
