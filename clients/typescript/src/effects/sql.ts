/** The statements and errors of the protocol in docs/internals/step-protocol.md. */
import { ClaimlockError, InFlight, Mismatch } from "../errors.js";
import { hashParts } from "../idempotency/downstream-key.js";
import { toWire } from "../util/time.js";
import { diagnosticsOf } from "./diagnostics.js";
import type { SqlExecutor } from "./types.js";

export const SCHEMA_VERSION = 4;
/** Ends a resumer's poll, which has no version parameter, so that an older schema refuses it before it counts a try. */
const VERSION_CHECK = ` FROM claimlock_enter(CAST(json_build_object('version', ${SCHEMA_VERSION}) AS text))`;

/** The `step` parameter, with the members that the client itself reads. */
export interface StepArguments {
  readonly claim: string;
  readonly request: string;
  readonly scope: string;
  readonly key: string;
  readonly [member: string]: unknown;
}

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
    const check = name.startsWith("claimlock_take") ? VERSION_CHECK : "";
    const text = await this.execute(`SELECT ${name}(${placeholders})${check}`, parameters);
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

export function bind(step: StepArguments): StepCall {
  const text = JSON.stringify(step);
  const refusals = { CL010: () => new Mismatch(step.key, ""), "55P03": () => inFlight(step.key) };
  return (connection, name, ...parameters) => new Sql(connection, refusals).call(name, text, ...parameters);
}

export function referenceOf(identity: Uint8Array, name: string): string {
  return hashParts(["claimlock-reference-1", identity, name]).slice(0, 32);
}

export function inFlight(key: string): InFlight {
  // Unlike a refused claim, this ends work that has started.
  return Object.assign(new InFlight(key, { retryAfter: 1000, leaseLeft: 0 }), { nothingHappened: false });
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
