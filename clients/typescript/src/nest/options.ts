import type { IncomingHttpHeaders } from "node:http";
import type { Claimlock } from "../client.js";
import type { IdempotencyOverrides } from "../http/options.js";
import type { Settings } from "../settings.js";

/** The properties common to Express and Fastify requests. */
export interface NestRequest {
  readonly headers: IncomingHttpHeaders;
  readonly method: string;
  readonly originalUrl: string;
  readonly params: unknown;
  readonly query: unknown;
  readonly body: unknown;
  /** The authenticated user, as set by a guard. */
  readonly user?: unknown;
}

/** Module options. `R` is the platform's request type. */
export interface ClaimlockModuleOptions<R = NestRequest> {
  /**
   * An existing client, which is not closed on shutdown. Default: one created from `settings`, or else `claimlock()`.
   */
  client?: Claimlock | undefined;
  /** Settings for a module-owned client, which is closed on shutdown. They override the environment. */
  settings?: Settings | undefined;
  /** Default options for `@Idempotent()` handlers. */
  idempotency?: IdempotencyOverrides<R> | undefined;
}

export const CLAIMLOCK_OPTIONS = Symbol("options of ClaimlockModule");
export const IDEMPOTENT = "claimlock:idempotent";
