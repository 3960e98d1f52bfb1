import { METHODS } from "node:http";
import type { Claimlock } from "../client.js";
import {
  type Claim,
  type LeaseOverPolicyName,
  leaseOverPolicy,
  type OnLeaseOver,
  type StoredResponse,
} from "../types.js";
import { shareClasses } from "../util/copies.js";
import type { HeaderFilter } from "./headers.js";
import { PROBLEM_BASE, type ProblemBody } from "./problem.js";
import type { ScopeValue } from "./scope.js";

/** A value, or a promise of one. */
export type Awaitable<T> = T | Promise<T>;

/** The argument passed to hooks. */
export interface IdempotencyEvent<R> {
  readonly request: R;
  readonly key: string;
  readonly scope: string;
  readonly operation: string;
  /** `claimed`, `replayed`, or a problem kind such as `in-flight`. */
  readonly outcome: string;
  /** The error, for `onStoreError`. */
  readonly error?: unknown | undefined;
}

/** A callback for metrics or logging. It is not awaited, and its errors become process warnings. */
export type Hook<R> = (event: IdempotencyEvent<R>) => unknown;

/** The handler's view of its claim. The middleware completes or abandons it. */
export type IdempotencyHandle = Pick<
  Claim,
  | "key"
  | "attempt"
  | "takenOver"
  | "checkpoint"
  | "fencingToken"
  | "signal"
  | "saveCheckpoint"
  | "downstreamKey"
  // Declared only if the program imports @claimlock/client/effects.
  | Extract<keyof Claim, "reference" | "once" | "callOnce">
>;

/** The handler's response, as passed to `storeAs`. */
export interface HandlerResponse {
  readonly status: number;
  /** One entry per value. */
  readonly headers: ReadonlyArray<readonly [name: string, value: string]>;
  /** Undefined if the body exceeds `maxResponse`. */
  readonly body: Uint8Array | undefined;
}

/** A response rebuilt by `restore`. */
export interface RestoredResponse {
  /** Default: 200. */
  readonly status?: number | undefined;
  /** A record of values by name, or name-value pairs. */
  readonly headers?:
    | Readonly<Record<string, string | readonly string[]>>
    | Iterable<readonly [name: string, value: string]>;
  /** Bytes and strings are sent unchanged. Other values are sent as JSON, with a default content type. */
  readonly body?: unknown | undefined;
}

/** Options common to all frameworks. Durations are in milliseconds and sizes in bytes. */
export interface CommonOptions<R> {
  /** Default: `claimlock()`, the process-wide client. */
  client?: Claimlock | undefined;
  /**
   * The policy for a lease that expires, as after a crash. With `takeOver`, a retry runs the handler again. With
   * `markUncertain`, retries are rejected until an operator resolves the claim.
   */
  onLeaseOver: LeaseOverPolicyName;
  /** Reject requests without a key with 400. If false, they run unprotected. Default: true. */
  required?: boolean | undefined;
  /**
   * The HTTP methods to protect. Default: all but GET, HEAD, OPTIONS and TRACE. Unless the mark is on one route, only POST and PATCH
   * then need a key.
   */
  methods?: Iterable<string> | undefined;
  /** The key header. Default: `Idempotency-Key`. */
  header?: string | undefined;
  /** Returns bytes or JSON to fingerprint instead of the body, which is then not read. */
  fingerprint?: ((request: R) => unknown) | undefined;
  /** Returns the operation name, at most 255 bytes. Default: `METHOD path?query`. */
  operation?: ((request: R) => Awaitable<string>) | undefined;
  /**
   * The statuses to store; any other abandons the claim with an unknown effect. Default: 200 to 499 except 408, 409, 425 and 429.
   * Unless this is set or the claim was used, a 401, 429 or routing redirect frees the key if the handler is not known to have started.
   */
  storedStatuses?: Iterable<number> | ((status: number) => boolean) | undefined;
  /** Selects the response headers to store. Default: all except credentials such as Set-Cookie, Date and hop-by-hop headers. */
  responseHeaders?: HeaderFilter | undefined;
  /** How long a key is retained. Default: 24 h. */
  retention?: number | undefined;
  /** A shorter retention for the response. Default: the same as the key. */
  responseRetention?: number | undefined;
  /** How long a claim remains valid without renewal. Default: 30 s. */
  lease?: number | undefined;
  /** How long a duplicate waits for the first request before it receives 409. Default: 0. At most 60 s. */
  wait?: number | undefined;
  /** Run requests unprotected when the server is unavailable, instead of responding with 503. Default: false. */
  failOpen?: boolean | undefined;
  /** The maximum request body to buffer. Larger requests receive 413. Default: 8 MiB. */
  maxBody?: number | undefined;
  /** The maximum response body to buffer and store. Default: 1 MiB, like the server's limit. */
  maxResponse?: number | undefined;
  /** Called when a claim is granted, before the handler runs. */
  onClaimed?: Hook<R> | undefined;
  /** Called when a stored response is replayed. */
  onReplayed?: Hook<R> | undefined;
  /** Called when the key is in flight or uncertain. */
  onConflict?: Hook<R> | undefined;
  /** Called when the key was already used for a different request. */
  onMismatch?: Hook<R> | undefined;
  /** Called when the handler finishes after its claim was lost. */
  onLost?: Hook<R> | undefined;
  /** Called when a Claimlock request fails, a response cannot be stored or a `callOnce` is pending. */
  onStoreError?: Hook<R> | undefined;
  /** The prefix of problem type URIs. Default: `https://claimlock.io/problems/`. */
  problemBase?: string | undefined;
  /** Replaces the body of the middleware's own errors, sent as `application/json`. The status and `Retry-After` are unchanged. */
  problemBody?: ProblemBody<R> | undefined;
}

/** Key ownership. Exactly one of `scope` and `shared` is required. */
export type ScopeOption<R, A extends unknown[] = []> =
  | {
      /** Returns the ID of the authenticated user or merchant who owns the key. */
      scope: (request: R, ...args: A) => Awaitable<ScopeValue>;
      shared?: false | undefined;
    }
  | {
      scope?: undefined;
      /** All callers share one key space, so anyone who knows a key can receive its response. */
      shared: true;
    };

/** Stores a reference instead of the response. Set both options or neither. */
export type ReferenceOption<R, T> =
  | {
      /** Returns the JSON value to store, such as an order ID. */
      storeAs: (response: HandlerResponse, request: R) => Awaitable<T>;
      /** Rebuilds the response from the stored value. Returns undefined if that is no longer possible. */
      restore: (reference: T, request: R) => Awaitable<RestoredResponse | StoredResponse | Response | undefined>;
    }
  | { storeAs?: undefined; restore?: undefined };

/** Middleware options. `R` is the framework's request type, and `T` is the return type of `storeAs`. */
export type IdempotencyOptions<R, T = unknown> = CommonOptions<R> & ScopeOption<R> & ReferenceOption<R, T>;

/** Partial options that override inherited ones. */
export type IdempotencyOverrides<R, T = unknown> = Partial<CommonOptions<R>> &
  (ScopeOption<R> | { scope?: undefined; shared?: undefined }) &
  ReferenceOption<R, T>;

/** A middleware option is missing, unknown or invalid. */
export class BadOptions extends TypeError {
  override name = "BadOptions";
}

/** Validated options with defaults applied. */
export interface ResolvedOptions<R> extends Omit<CommonOptions<R>, "storedStatuses" | "methods"> {
  scope: ((request: R, ...args: unknown[]) => unknown) | undefined;
  onLeaseOver: OnLeaseOver;
  hasDefaultStatuses: boolean;
  required: boolean;
  /** The methods that are protected even if the request has no key. */
  methods: ReadonlySet<string>;
  /** Whether a method is protected if the request has a key. */
  covers: (method: string) => boolean;
  header: string;
  stores: (status: number) => boolean;
  failOpen: boolean;
  maxBody: number;
  maxResponse: number;
  problemBase: string;
  storeAs: ((response: HandlerResponse, request: R) => unknown) | undefined;
  restore:
    | ((reference: unknown, request: R) => Awaitable<RestoredResponse | StoredResponse | Response | undefined>)
    | undefined;
}

/** Applies the overrides that are not undefined. `scope` and `shared` replace each other. */
export function mergeOptions<R>(options: object, overrides: object): IdempotencyOptions<R> {
  const given = Object.fromEntries(Object.entries(overrides).filter(([, value]) => value !== undefined));
  const base: Record<string, unknown> = { ...options };
  if ("scope" in given || "shared" in given) {
    delete base.scope;
    delete base.shared;
  }
  return { ...base, ...given } as unknown as IdempotencyOptions<R>;
}

/**
 * Validates options and applies defaults.
 *
 * @throws BadOptions for a missing, unknown or out-of-range option.
 */
export function readOptions<R, T>(given: IdempotencyOptions<R, T>): ResolvedOptions<R> {
  for (const name of Object.keys(given)) {
    if (!NAMES.has(name)) {
      throw new BadOptions(`unknown option: ${name}`);
    }
  }
  if ((given.shared === true) === (typeof given.scope === "function")) {
    throw new BadOptions(
      "set exactly one of scope (a function that returns the authenticated user's ID) and shared: true (all callers share one key space)",
    );
  }
  const onLeaseOver = readPolicy(given.onLeaseOver);
  if (given.problemBody !== undefined && typeof given.problemBody !== "function") {
    throw new BadOptions("problemBody must be a function");
  }
  if ((given.storeAs === undefined) !== (given.restore === undefined)) {
    throw new BadOptions("storeAs and restore must be set together");
  }
  for (const name of ["retention", "responseRetention", "lease", "maxBody", "maxResponse"] as const) {
    positive(name, given[name]);
  }
  if (given.wait !== undefined && !(given.wait >= 0)) {
    throw new BadOptions("wait must be a non-negative number of milliseconds");
  }
  if (typeof given.methods === "string") {
    throw new BadOptions("methods must be a list, such as ['POST']");
  }
  const { storedStatuses, methods, ...options } = given;
  const names = readMethods(methods);
  return {
    ...options,
    scope: given.scope,
    onLeaseOver,
    hasDefaultStatuses: storedStatuses === undefined,
    required: given.required ?? true,
    methods: names,
    covers: (method) => (methods === undefined ? !READ_METHODS.has(method) : names.has(method)),
    header: given.header ?? "Idempotency-Key",
    stores: statuses(storedStatuses),
    failOpen: given.failOpen ?? false,
    maxBody: given.maxBody ?? 8 * 1024 * 1024,
    maxResponse: given.maxResponse ?? 1024 * 1024,
    problemBase: given.problemBase ?? PROBLEM_BASE,
    storeAs: given.storeAs,
    restore: given.restore as ResolvedOptions<R>["restore"],
  };
}

const READ_METHODS: ReadonlySet<string> = new Set(["GET", "HEAD", "OPTIONS", "TRACE"]);
const WRITE_METHODS = METHODS.filter((method) => !READ_METHODS.has(method));

/** The options of a mark on one route. Only the mark's own `methods` can leave a write unprotected. */
export function routeOptions<R>(inherited: Pick<CommonOptions<R>, "methods">, mark: object): IdempotencyOptions<R> {
  return mergeOptions({ ...inherited, methods: [...WRITE_METHODS, ...(inherited.methods ?? [])] }, mark);
}

function readMethods(methods: Iterable<string> | undefined): ReadonlySet<string> {
  const names = Array.from(methods ?? ["POST", "PATCH"], (method) => method.toUpperCase());
  const unknown = names.find((name) => !METHODS.includes(name));
  if (unknown !== undefined) {
    throw new BadOptions(`methods has the unknown HTTP method ${JSON.stringify(unknown)}`);
  }
  return new Set(names);
}

function readPolicy(name: unknown): OnLeaseOver {
  try {
    return leaseOverPolicy(name);
  } catch (cause) {
    throw new BadOptions(
      "set onLeaseOver to 'takeOver' (after a crash, a retry runs the handler again) or 'markUncertain' (retries are rejected until an operator decides)",
      { cause },
    );
  }
}

const NAMES: ReadonlySet<string> = new Set(
  Object.keys({
    client: 0,
    scope: 0,
    shared: 0,
    onLeaseOver: 0,
    required: 0,
    methods: 0,
    header: 0,
    fingerprint: 0,
    operation: 0,
    storedStatuses: 0,
    responseHeaders: 0,
    retention: 0,
    responseRetention: 0,
    lease: 0,
    wait: 0,
    storeAs: 0,
    restore: 0,
    failOpen: 0,
    maxBody: 0,
    maxResponse: 0,
    onClaimed: 0,
    onReplayed: 0,
    onConflict: 0,
    onMismatch: 0,
    onLost: 0,
    onStoreError: 0,
    problemBase: 0,
    problemBody: 0,
  } satisfies Record<keyof CommonOptions<never> | "scope" | "shared" | "storeAs" | "restore", 0>),
);

const NOT_STORED: ReadonlySet<number> = new Set([408, 409, 425, 429]);

export function isStoredByDefault(status: number): boolean {
  return status >= 200 && status < 500 && !NOT_STORED.has(status);
}

function statuses(given: CommonOptions<never>["storedStatuses"]): (status: number) => boolean {
  if (given === undefined) {
    return isStoredByDefault;
  }
  if (typeof given === "function") {
    return given;
  }
  const stored = new Set(given);
  return (status) => stored.has(status);
}

function positive(name: string, value: number | undefined): void {
  if (value !== undefined && !(value > 0)) {
    throw new BadOptions(`${name} must be greater than 0`);
  }
}

shareClasses({ BadOptions });
