import { AsyncLocalStorage } from "node:async_hooks";
import { type ArgumentsHost, Catch, type ExceptionFilter, Inject, Injectable } from "@nestjs/common";
import { HttpAdapterHost } from "@nestjs/core";
import { isObservable, lastValueFrom } from "rxjs";
import { Claimlock } from "../client.js";
import { LockHeld } from "../errors.js";
import { PROBLEM_BASE, type ProblemBody, problem } from "../http/problem.js";
import { checkLockOptions } from "../transport/wire.js";
import type { HeldLock, LockFor, LockOptions, TryLockOptions } from "../types.js";
import { shared } from "../util/copies.js";
import { invalid } from "../util/invalid-argument.js";
import { type Handler, observed, standIn } from "./entry.js";
import { CLAIMLOCK_OPTIONS, type ClaimlockModuleOptions, type NestRequest } from "./options.js";

/** An injectable lock API. */
@Injectable()
export class ClaimlockLocks {
  readonly #client: Claimlock;

  constructor(@Inject(Claimlock) client: Claimlock) {
    this.#client = client;
  }

  /** Acquires a lock without waiting, or returns undefined if it is held. */
  tryLock<Renew extends boolean = boolean>(
    resource: string,
    options?: TryLockOptions<Renew>,
  ): Promise<LockFor<Renew> | undefined> {
    return this.#client.tryLock(resource, options);
  }

  /**
   * Acquires a lock, waiting in FIFO order.
   *
   * @throws LockHeld if the wait times out.
   */
  lock<Renew extends boolean = boolean>(resource: string, options?: LockOptions<Renew>): Promise<LockFor<Renew>> {
    return this.#client.lock(resource, options);
  }

  /**
   * Runs `work` while holding a lock.
   *
   * @throws LockHeld if the wait times out. The work is not started.
   * @throws LeaseLost as soon as the lock is lost. The work may still be running.
   */
  withLock<T, Renew extends boolean = boolean>(
    resource: string,
    options: LockOptions<Renew>,
    work: (lock: LockFor<Renew>) => Promise<T> | T,
  ): Promise<T> {
    return this.#client.withLock(resource, options, (lock) => held.run(lock, () => work(lock)));
  }
}

const held = shared("currentLock", new AsyncLocalStorage<HeldLock>());

/** The lock of the innermost enclosing `@Locked()` method or `ClaimlockLocks.withLock` call. */
export function currentLock(): HeldLock | undefined {
  return held.getStore();
}

/** Options for `@Locked()`. `wait` defaults to 0, so a call fails immediately if the lock is held. */
export type LockedOptions = LockOptions;

/** The property into which NestJS injects `ClaimlockLocks`. */
const LOCKS = "__claimlockLocks";
/** The metadata key of a method that holds its locks only while it runs. */
const NO_MINIMUM_HOLD = "claimlock:no-minimum-hold";
/** The metadata key of `@Cron()`, which `@nestjs/schedule` does not export. */
const CRON = "SCHEDULE_CRON_OPTIONS";

/**
 * Runs a method under a distributed lock, which is passed as an extra last argument and available from
 * {@link currentLock}. The decorated method always returns a promise. An Observable is subscribed to immediately and
 * holds the lock until it completes; the promise resolves to its last value. With `renew: false`, the lock is a
 * `FixedLock`. A `@Cron()` method needs `holdAtLeast`.
 *
 * @param resource A function of the arguments, or a template: `{0}` is the first argument, `{0.id}` is its `id`, and
 *   `{id}` is the `id` of the first argument that has one.
 */
export function Locked<A extends unknown[]>(
  resource: string | ((...args: A) => string),
  options: LockedOptions = {},
): MethodDecorator {
  checkLockOptions(options);
  return (target, name, descriptor) => {
    Inject(ClaimlockLocks)(target, LOCKS);
    const { length } = descriptor.value as Handler;
    const method = observed(descriptor.value as Handler);
    const locked = async function (this: { [LOCKS]?: ClaimlockLocks }, ...args: A): Promise<unknown> {
      const locks = this[LOCKS];
      if (locks === undefined) {
        throw new Error(
          `@Locked() on ${String(name)} requires ClaimlockModule to be imported and the instance to be created by NestJS`,
        );
      }
      const resourceName = typeof resource === "string" ? expandTemplate(resource, args) : resource(...args);
      return await locks.withLock(resourceName, { ...options, wait: options.wait ?? 0 }, (lock) => {
        const result = method.apply(this, appendLock(args, length, lock) as never[]);
        // An Observable does its work only when subscribed to.
        return isObservable(result) ? lastValueFrom(result, { defaultValue: undefined }) : result;
      });
    };
    descriptor.value = standIn(method, locked as unknown as Handler) as typeof descriptor.value;
    const isHeld = options.holdAtLeast !== undefined || Reflect.getMetadata(NO_MINIMUM_HOLD, locked) === false;
    Reflect.defineMetadata(NO_MINIMUM_HOLD, !isHeld, locked);
  };
}

/** Throws if a cron job could finish and release its lock before an instance with a slower clock starts the same run. */
export function checkCronLocks(prototype: Record<string, Handler>, names: readonly string[]): void {
  for (const name of names) {
    const method = prototype[name] as Handler;
    if (Reflect.hasMetadata(CRON, method) && Reflect.getMetadata(NO_MINIMUM_HOLD, method)) {
      throw invalid(
        "holdAtLeast",
        `required by @Locked() on the cron job ${prototype.constructor?.name}.${name}, which another instance could ` +
          "otherwise run again. Add holdAtLeast: 30_000, or another time above the clock skew and below the job's period",
      );
    }
  }
}

/** The error format of a request's `@Idempotent()` handler, which overrides the module's. */
export const problemBodies = new WeakMap<NestRequest, ProblemBody<NestRequest> | undefined>();

/** Maps `LockHeld` to a 409 response with Retry-After. */
@Catch(LockHeld)
export class LockHeldFilter implements ExceptionFilter<LockHeld> {
  readonly #host: HttpAdapterHost;
  readonly #problemBase: string;
  readonly #problemBody: ProblemBody<NestRequest> | undefined;

  constructor(
    @Inject(HttpAdapterHost) host: HttpAdapterHost,
    @Inject(CLAIMLOCK_OPTIONS) options: ClaimlockModuleOptions,
  ) {
    this.#host = host;
    this.#problemBase = options.idempotency?.problemBase ?? PROBLEM_BASE;
    this.#problemBody = options.idempotency?.problemBody;
  }

  catch(error: LockHeld, host: ArgumentsHost): Promise<void> {
    if (host.getType() !== "http") {
      throw error;
    }
    return this.#respond(error, host);
  }

  async #respond(error: LockHeld, host: ArgumentsHost): Promise<void> {
    const detail = "The resource is locked by another request. Retry later.";
    const locked = problem("lock-held", detail, this.#problemBase, error.retryAfter ?? 1000);
    const request = host.switchToHttp().getRequest<NestRequest>();
    const { status, headers, body } = await locked.format(problemBodies.get(request) ?? this.#problemBody, request);
    const response = host.switchToHttp().getResponse();
    const { httpAdapter } = this.#host;
    for (const [name, value] of headers) {
      httpAdapter.setHeader(response, name, value);
    }
    httpAdapter.reply(response, Buffer.from(body).toString(), status);
  }
}

/** Passes the lock after the arguments, or as the last declared parameter if that is later. */
function appendLock(args: unknown[], parameters: number, lock: HeldLock): unknown[] {
  const all = [...args];
  all[Math.max(args.length, parameters - 1)] = lock;
  return all;
}

function expandTemplate(template: string, args: readonly unknown[]): string {
  return template.replace(/\{([^{}]+)\}/g, (_, path: string) => {
    const [first = "", ...rest] = path.split(".");
    const from = /^\d+$/.test(first)
      ? args[Number(first)]
      : member(
          args.find((arg) => hasMember(arg, first)),
          first,
        );
    const value = rest.reduce(member, from);
    if (!["string", "number", "bigint"].includes(typeof value) || value === "") {
      throw new TypeError(`no argument provides a value for {${path}} in lock name "${template}"`);
    }
    return String(value);
  });
}

function hasMember(value: unknown, name: string): boolean {
  return typeof value === "object" && value !== null && name in value;
}

function member(value: unknown, name: string): unknown {
  return hasMember(value, name) ? (value as Record<string, unknown>)[name] : undefined;
}
