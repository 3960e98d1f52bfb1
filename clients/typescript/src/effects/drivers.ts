import { invalid } from "../util/invalid-argument.js";
import type {
  Database,
  DrizzleDatabase,
  PgDatabase,
  PostgresJsDatabase,
  PrismaDatabase,
  SqlExecutor,
} from "./types.js";

export interface Driver {
  readonly kind: "node-postgres" | "postgres.js" | "Prisma" | "executor";
  /** The driver's own object. */
  readonly handle: object;
  readonly executor: SqlExecutor;
  /** Whether it is known to be one connection, which belongs to the caller. */
  readonly isConnection: boolean;
  /** Set for an executor that does not say that it is a pool, and so may be one connection. */
  readonly mayBeConnection?: boolean;
}

export type PooledClient = PgDatabase & {
  on(event: "error", listener: () => void): void;
  off(event: "error", listener: () => void): void;
  release(destroy?: boolean): void;
};

export type ConnectCallback = (error: unknown, client: PooledClient | undefined, release: () => void) => void;
export type Connect = (callback: ConnectCallback) => unknown;

export interface PgPoolHandle {
  readonly totalCount: number;
  readonly idleCount: number;
  readonly waitingCount: number;
  readonly options?: { readonly max?: number; readonly connectionTimeoutMillis?: number };
  connect: Connect;
  on(event: "acquire" | "release", listener: () => void): void;
}

export function has(value: unknown, member: string): boolean {
  return Reflect.get(Object(value), member) !== undefined;
}

/** Recognises a driver by its public members, so that none has to be imported. */
export function driverOf(handle: Database): Driver {
  // First, because a Prisma client has a property for each of the application's models.
  if (has(handle, "$queryRawUnsafe")) {
    const executor = prismaExecutor(handle as PrismaDatabase);
    return { kind: "Prisma", handle, executor, isConnection: !has(handle, "$connect") };
  }
  if (has(handle, "queryText")) {
    const executor = handle as SqlExecutor;
    return { kind: "executor", handle, executor, isConnection: false, mayBeConnection: executor.isPool !== true };
  }
  // The drivers of other databases also have `query`.
  if (has(handle, "query") && (has(handle, "escapeLiteral") || has(handle, "totalCount"))) {
    const executor = pgExecutor(handle as PgDatabase);
    const isConnection = !has(handle, "totalCount");
    // A pool's replaced `query` must see every statement, because it may choose a tenant's schema.
    const kind = isConnection || hasStockQuery(handle as PgDatabase) ? "node-postgres" : "executor";
    return { kind, handle, executor, isConnection };
  }
  if (has(handle, "unsafe") && has(handle, "typed")) {
    const executor = postgresJsExecutor(handle as PostgresJsDatabase);
    return { kind: "postgres.js", handle, executor, isConnection: !has(handle, "end") };
  }
  // A Drizzle transaction has no `$client`. If this private property changes, Drizzle is refused below.
  const client: Database | undefined = Object((handle as DrizzleDatabase | undefined)?._?.session).client;
  if (client !== undefined) {
    return driverOf(client);
  }
  throw invalid(
    "database",
    "only PostgreSQL is supported: pass node-postgres, postgres.js, Drizzle on one of them, Prisma or an SqlExecutor",
  );
}

/** Whether a pool's `query` is that of the class that implements the pool, and not of a subclass, wrapper or proxy. */
function hasStockQuery(pool: PgDatabase): boolean {
  let base: PgDatabase | undefined;
  for (let each = Object.getPrototypeOf(pool); each !== null; each = Object.getPrototypeOf(each)) {
    base = Object.hasOwn(each, "query") ? each : base;
  }
  return base?.query === pool.query && Object.hasOwn(base, "totalCount");
}

export function pgExecutor(database: PgDatabase): SqlExecutor {
  return {
    async queryText(text, parameters) {
      const { rows } = await database.query({ text, values: [...parameters], rowMode: "array" });
      return rows[0]?.[0] as string | undefined;
    },
  };
}

function postgresJsExecutor(database: PostgresJsDatabase): SqlExecutor {
  return {
    async queryText(statement, parameters) {
      const rows = await database.unsafe(statement, [...parameters]).values();
      return rows[0]?.[0] as string | undefined;
    },
  };
}

function prismaExecutor(database: PrismaDatabase): SqlExecutor {
  return {
    async queryText(statement, parameters) {
      const [row = {}] = (await database.$queryRawUnsafe(statement, ...parameters)) as Record<string, string>[];
      return Object.values(row)[0];
    },
  };
}
