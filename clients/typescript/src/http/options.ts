import type { Claimlock } from "../client.js";
import {
  type Claim,
  type LeaseOverPolicyName,
  leaseOverPolicy,
  type OnLeaseOver,
  type StoredResponse,
} from "../types.js";
import type { HeaderFilter } from "./headers.js";
import { PROBLEM_BASE, type ProblemBody } from "./problem.js";
import type { ScopeValue } from "./scope.js";

/** A value, or a promise of one. */
export type Awaitable<T> = T | Promise<T>;

/** Something that the middleware did with a request. */
export interface IdempotencyEvent<R> {
  readonly request: R;
  readonly key: string;
  readonly scope: string;
  readonly operation: string;
  /** What came of it: `claimed`, `replayed`, or the kind of problem that was found, such as `in-flight`. */
  readonly outcome: string;
  /** What went wrong, of `onStoreError`. */
  readonly error?: unknown | undefined;
}

/** Called for its effect, such as counting. It is not waited for; what it throws is a warning of the process and goes no further. */
export type Hook<R> = (event: IdempotencyEvent<R>) => unknown;

/** What a handler is given of the claim that it works under. The middleware completes or abandons it. */
export type IdempotencyHandle = Pick<
  Claim,
  "key" | "attempt" | "takenOver" | "checkpoint" | "fencingToken" | "signal" | "saveCheckpoint" | "downstreamKey"
>;

/** A response as a handler has written it. */
export interface HandlerResponse {
  readonly status: number;
  /** A line for each value. */
  readonly headers: ReadonlyArray<readonly [name: string, value: string]>;
  /** Undefined where it is larger than `maxResponse`. */
  readonly body: Uint8Array | undefined;
}

/** A response that is made anew. */
export interface RestoredResponse {
  /** 200 unless set. */
  readonly status?: number | undefined;
  /** By name, with one value or several; or a line for each value. */
  readonly headers?:
    | Readonly<Record<string, string | readonly string[]>>
    | Iterable<readonly [name: string, value: string]>;
  /** Bytes or text as they are; anything else as JSON, with its content type unless that is set. */
  readonly body?: unknown | undefined;
}

/** The options that all frameworks have in common. Durations are milliseconds, sizes bytes. */
export interface CommonOptions<R> {
  /** By default `claimlock()`: the client of this process, with the settings of the environment. */
  client?: Claimlock | undefined;
  /**
   * What becomes of a request whose process fell silent: the next try does it again (`takeOver`), or nobody does until an operator
   * has decided (`markUncertain`).
   */
  onLeaseOver: LeaseOverPolicyName;
  /** Whether a request without a key is refused (400). True unless set; with false it goes on unprotected. */
  required?: boolean | undefined;
  /** POST and PATCH unless set. Others are left alone. */
  methods?: Iterable<string> | undefined;
  /** `Idempotency-Key` unless set. */
  header?: string | undefined;
  /** The parts of the request by which it is recognised: bytes, or any JSON. Its body unless set, which is not looked at then. */
  fingerprint?: ((request: R) => unknown) | undefined;
  /** What the key is used for, at most 255 bytes. `METHOD path?query` as sent unless set. */
  operation?: ((request: R) => Awaitable<string>) | undefined;
  /**
   * The statuses to store; any other abandons the claim with an unknown effect. Default: 200 to 499 except 408, 409, 425 and 429.
   * Unless this is set, a 401, 429, 307 or 308 frees the key if the handler has not saved a checkpoint or derived a downstream key.
   */
  storedStatuses?: Iterable<number> | ((status: number) => boolean) | undefined;
  /** Which headers of a response are stored. All but Set-Cookie, Date and those of the connection unless set. */
  responseHeaders?: HeaderFilter | undefined;
  /** How long a key is remembered. 24 h unless set. */
  retention?: number | undefined;
  /** How long a response is kept, where that is less. As long as the key unless set. */
  responseRetention?: number | undefined;
  /** How long a claim stands if this process falls silent. 30 s unless set. */
  lease?: number | undefined;
  /** How long a duplicate waits for the first request before it is answered 409. 0 unless set; at most 60 s. */
  wait?: number | undefined;
  /** Whether requests go on unprotected where the service cannot be asked. False unless set: they are answered 503. */
  failOpen?: boolean | undefined;
  /** The largest body of a request that is read before its handler is called; larger ones are answered 413. 8 MiB unless set. */
  maxBody?: number | undefined;
  /** The largest body of a response that is held back and stored. 1 MiB unless set, the service's own limit. */
  maxResponse?: number | undefined;
  /** A claim was granted: the handler is called. */
  onClaimed?: Hook<R> | undefined;
  /** A stored response was sent. */
  onReplayed?: Hook<R> | undefined;
  /** Another request with the key is worked on, or its outcome is uncertain. */
  onConflict?: Hook<R> | undefined;
  /** The key was used for another request. */
  onMismatch?: Hook<R> | undefined;
  /** The handler was done, but its claim was lost meanwhile. */
  onLost?: Hook<R> | undefined;
  /** The service could not be asked, or refused; or what was to be stored could not be. */
  onStoreError?: Hook<R> | undefined;
  /** What the type URIs of problems begin with. `https://claimlock.io/problems/` unless set. */
  problemBase?: string | undefined;
  /** Replaces the body of the middleware's own errors, sent as `application/json`. The status and `Retry-After` are unchanged. */
  problemBody?: ProblemBody<R> | undefined;
}

/** Whose key it is: one of the two must be said. */
export type ScopeOption<R, A extends unknown[] = []> =
  | {
      /** Returns the ID of the authenticated user or merchant who owns the key. */
      scope: (request: R, ...args: A) => Awaitable<ScopeValue>;
      shared?: false | undefined;
    }
  | {
      scope?: undefined;
      /** All callers share one set of keys, so that anybody who sends another's key gets the other's response. */
      shared: true;
    };

/** What is kept instead of a response: both or neither. */
export type ReferenceOption<R, T> =
  | {
      /** What is stored in place of a response: any JSON, such as the order's number. */
      storeAs: (response: HandlerResponse, request: R) => Awaitable<T>;
      /** Makes the response anew of what `storeAs` returned; undefined where that is not possible any more. */
      restore: (reference: T, request: R) => Awaitable<RestoredResponse | StoredResponse | Response | undefined>;
    }
  | { storeAs?: undefined; restore?: undefined };

/** The options of the middleware. `R` is the framework's request, `T` what `storeAs` stores. */
export type IdempotencyOptions<R, T = unknown> = CommonOptions<R> & ScopeOption<R> & ReferenceOption<R, T>;

/** Options that go over others: each that is set takes the other's place. */
export type IdempotencyOverrides<R, T = unknown> = Partial<CommonOptions<R>> &
  (ScopeOption<R> | { scope?: undefined; shared?: undefined }) &
  ReferenceOption<R, T>;

/** The options of the middleware do not fit; the message says which, and what to do. */
export class BadOptions extends TypeError {
  override name = "BadOptions";
}

/** The options as they are used. */
export interface Options<R> extends Omit<CommonOptions<R>, "storedStatuses" | "methods"> {
  scope: ((request: R, ...args: unknown[]) => unknown) | undefined;
  onLeaseOver: OnLeaseOver;
  hasDefaultStatuses: boolean;
  required: boolean;
  methods: ReadonlySet<string>;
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

/** Options with others over them. */
export function overridden<R>(options: object, over: object): IdempotencyOptions<R> {
  const given = Object.fromEntries(Object.entries(over).filter(([, value]) => value !== undefined));
  const under: Record<string, unknown> = { ...options };
  if ("scope" in given || "shared" in given) {
    delete under.scope;
    delete under.shared;
  }
  return { ...under, ...given } as unknown as IdempotencyOptions<R>;
}

/**
 * Reads the options.
 *
 * @throws BadOptions for what is missing, unknown or out of range.
 */
export function readOptions<R, T>(given: IdempotencyOptions<R, T>): Options<R> {
  for (const name of Object.keys(given)) {
    if (!NAMES.has(name)) {
      throw new BadOptions(`there is no option ${name}`);
    }
  }
  if ((given.shared === true) === (typeof given.scope === "function")) {
    throw new BadOptions(
      "give scope, a function of the request that says whose key it is (the user, the merchant), or shared: true where all callers share one set of keys",
    );
  }
  const onLeaseOver = readPolicy(given.onLeaseOver);
  if (given.problemBody !== undefined && typeof given.problemBody !== "function") {
    throw new BadOptions("problemBody must be a function");
  }
  if ((given.storeAs === undefined) !== (given.restore === undefined)) {
    throw new BadOptions("storeAs and restore go together: what is stored must be made a response again");
  }
  for (const name of ["retention", "responseRetention", "lease", "maxBody", "maxResponse"] as const) {
    positive(name, given[name]);
  }
  if (given.wait !== undefined && !(given.wait >= 0)) {
    throw new BadOptions("wait must be 0 milliseconds or more");
  }
  if (typeof given.methods === "string") {
    throw new BadOptions("methods is a list of names, such as ['POST']");
  }
  const { storedStatuses, methods, ...options } = given;
  return {
    ...options,
    scope: given.scope,
    onLeaseOver,
    hasDefaultStatuses: storedStatuses === undefined,
    required: given.required ?? true,
    methods: readMethods(methods),
    header: given.header ?? "Idempotency-Key",
    stores: statuses(storedStatuses),
    failOpen: given.failOpen ?? false,
    maxBody: given.maxBody ?? 8 * 1024 * 1024,
    maxResponse: given.maxResponse ?? 1024 * 1024,
    problemBase: given.problemBase ?? PROBLEM_BASE,
    storeAs: given.storeAs,
    restore: given.restore as Options<R>["restore"],
  };
}

export function readMethods(methods: Iterable<string> | undefined): ReadonlySet<string> {
  return new Set(Array.from(methods ?? ["POST", "PATCH"], (method) => method.toUpperCase()));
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

/** Whether a response of this status is stored unless the options say otherwise. */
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
    throw new BadOptions(`${name} must be more than 0`);
  }
}
