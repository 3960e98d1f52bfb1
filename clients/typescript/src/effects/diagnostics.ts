/** Reads the errors of drivers and ORMs. */
import { ClaimlockError, InFlight } from "../errors.js";

interface Diagnostics {
  code?: string | undefined;
  message?: string | undefined;
}

interface DriverError extends Diagnostics {
  name?: string;
  reason?: string;
  meta?: Diagnostics & { driverAdapterError?: { cause?: { originalCode?: string; originalMessage?: string } } };
}

export const IN_FAILED_TRANSACTION = "25P02";
/** Lists the classes, because `EPIPE` and Prisma's `P1017` also have five characters. */
const SQLSTATE = /^(\d[\dA-Z]|CL|F0|HV|P0|XX)[\dA-Z]{3}$/;
const TRANSIENT = /^(08|40|53|55|57|58|25006)/;
/** Where an error holds the one that it wraps: in Drizzle and most others, Sequelize, TypeORM and Objection. */
const WRAPPED = ["cause", "original", "driverError", "nativeError"];
const PRISMA_RAW_QUERY_FAILED = "P2010";
const PRISMA_POOL_TIMEOUT = "P2024";
export const POOL_STARVATION = "POOL_STARVATION";
/** The error of node-postgres has neither a class nor a code. */
export const PG_POOL_TIMEOUT = "timeout exceeded when trying to connect";

/** The error and those that it wraps, outermost first. */
function chainOf(error: unknown): DriverError[] {
  const chain = new Set([error]);
  for (const link of chain) {
    for (const property of WRAPPED) {
      chain.add(Object(link)[property]);
    }
  }
  return Array.from(chain, Object);
}

/** The database's own SQLSTATE and message in an error, if it has them. */
export function diagnosticsOf(error: unknown): Diagnostics & { isOtherProduct?: boolean } {
  for (const { code, message, meta } of chainOf(error)) {
    if (SQLSTATE.test(code ?? "")) {
      return { code, message };
    }
    if (code === PRISMA_RAW_QUERY_FAILED) {
      const { originalCode = meta?.code ?? "", originalMessage = meta?.message } =
        meta?.driverAdapterError?.cause ?? {};
      // MySQL, SQLite and SQL Server report their own error numbers in place of an SQLSTATE.
      const isOtherProduct = /^(\d{1,4}|SQLITE_\w+)$/.test(originalCode);
      return { code: SQLSTATE.test(originalCode) ? originalCode : undefined, message: originalMessage, isOtherProduct };
    }
  }
  return {};
}

/** Whether a statement that failed with this error may succeed later. It may also have succeeded already. */
export function isTransient(error: unknown): boolean {
  if (error instanceof ClaimlockError) {
    return error instanceof InFlight || error.kind === "UNAVAILABLE";
  }
  const { code } = diagnosticsOf(error);
  return code === undefined || TRANSIENT.test(code);
}

/** Whether the wait for a pooled connection has timed out, so that the statement was not sent. */
export function isPoolTimeout(error: unknown): boolean {
  return chainOf(error).some(
    ({ code, name, message, reason }) =>
      reason === POOL_STARVATION ||
      code === PRISMA_POOL_TIMEOUT ||
      name === "SequelizeConnectionAcquireTimeoutError" ||
      // Knex uses the same class for a query's timeout.
      (name === "KnexTimeoutError" && message?.includes("acquiring a connection")) ||
      message?.startsWith(PG_POOL_TIMEOUT),
  );
}
