/** The statements and errors of the protocol in docs/internals/step-protocol.md. */
import { ClaimlockError } from "../errors.js";
import { toWire } from "../util/time.js";
import { diagnosticsOf } from "./diagnostics.js";
import type { SqlExecutor } from "./types.js";

export const SCHEMA_VERSION = 1;

/** Gives the errors for the SQLSTATEs that only some callers expect. */
type Refusals = Readonly<Record<string, (message: string) => Error>>;

/** Calls an SQL function with a step as its first parameter. */
export type StepCall = <Reply>(connection: SqlExecutor, name: string, ...parameters: string[]) => Promise<Reply>;

export class Sql {
  readonly #executor: SqlExecutor;
  readonly #refusals: Refusals;

  constructor(executor: SqlExecutor, refusals: Refusals) {
    this.#executor = executor;
    this.#refusals = refusals;
  }

  async execute(statement: string, parameters: readonly string[] = []): Promise<string | undefined> {
    try {
      return await this.#executor.queryText(statement, parameters);
    } catch (error) {
      throw this.#translate(error);
    }
  }

  /** Calls one of the schema's functions. */
  async call<Reply>(name: string, ...parameters: string[]): Promise<Reply> {
    const placeholders = parameters.map((_, index) => `$${index + 1}`).join(", ");
    const text = await this.execute(`SELECT ${name}(${placeholders})`, parameters);
    if (typeof text !== "string") {
      throw new TypeError(`queryText must return the text value of ${name}, got ${typeof text}`);
    }
    const reply = JSON.parse(text);
    const notice = reply.error ?? reply.warning;
    if (notice) {
      warn(notice);
    }
    return reply;
  }

  #translate(cause: unknown): unknown {
    const { code = "", message = "", isOtherProduct } = diagnosticsOf(cause);
    const usage = (text: string) => new ClaimlockError("INVALID", text, { cause });
    if (isOtherProduct) {
      return usage(`only PostgreSQL is supported: ${message}`);
    }
    switch (code) {
      case "CL011":
      case "CL013":
        return usage(message);
      case "25P01":
        return usage("fence needs an open transaction, not a pool or an autocommit connection");
      case "42883":
      case "42P01":
        return usage(`apply the output of \`claimlock schema\` to this database: ${message}`);
      default:
        return this.#refusals[code]?.(message) ?? cause;
    }
  }
}

export function warn(message: string, cause?: unknown): void {
  const detail = cause instanceof Error ? `${cause.name}: ${cause.message}` : undefined;
  process.emitWarning(message, { type: "ClaimlockWarning", detail });
}

/** Validates an optional duration and rounds it up. */
export function wholeMilliseconds(duration: number | undefined, name: string): number | undefined {
  toWire(duration, name);
  return duration === undefined ? undefined : Math.ceil(duration);
}

export function olderServer(methods: string): ClaimlockError {
  return new ClaimlockError("UNIMPLEMENTED", `upgrade the Claimlock server to 0.4.0 or newer to use ${methods}`);
}
