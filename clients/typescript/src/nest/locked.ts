import { AsyncLocalStorage } from "node:async_hooks";
import { type ArgumentsHost, Catch, type ExceptionFilter, Inject, Injectable } from "@nestjs/common";
import { HttpAdapterHost } from "@nestjs/core";
import { isObservable, lastValueFrom } from "rxjs";
import { Claimlock } from "../client.js";
import { LockHeld } from "../errors.js";
import { PROBLEM_BASE, type ProblemBody, problem } from "../http/problem.js";
import type { HeldLock, LockOptions, TryLockOptions } from "../types.js";
import { CLAIMLOCK_OPTIONS, type ClaimlockModuleOptions, type NestRequest } from "./options.js";

/** Locks, injectable. */
@Injectable()
export class ClaimlockLocks {
  readonly #client: Claimlock;

  constructor(@Inject(Claimlock) client: Claimlock) {
    this.#client = client;
  }

  /** Asks for a lock once: undefined where others hold it. */
  tryLock(resource: string, options?: TryLockOptions): Promise<HeldLock | undefined> {
    return this.#client.tryLock(resource, options);
  }

  /**
   * Waits for a lock, in turn.
   *
   * @throws LockHeld where others hold it when the wait is over.
   */
  lock(resource: string, options?: LockOptions): Promise<HeldLock> {
    return this.#client.lock(resource, options);
  }

  /**
   * Works under a lock.
   *
   * @throws LockHeld where others hold it when the wait is over: the work was not started.
   * @throws LeaseLost as soon as the lock is lost, though the work may go on.
   */
  withLock<T>(resource: string, options: LockOptions, work: (lock: HeldLock) => Promise<T> | T): Promise<T> {
    return this.#client.withLock(resource, options, (lock) => held.run(lock, () => work(lock)));
  }
}

const held = new AsyncLocalStorage<HeldLock>();
/** What was thrown as a lock was held, by the method that therefore was not called. */
const lockedOut = new WeakMap<object, unknown>();

/** The lock under which the caller works: the innermost of `@Locked()` and `ClaimlockLocks.withLock`. */
export function currentLock(): HeldLock | undefined {
  return held.getStore();
}

/** How the lock of a method is asked for. `wait` is 0 unless set: whoever calls is told at once that others hold it. */
export type LockedOptions = LockOptions;

type AnyMethod = (this: object, ...args: never[]) => unknown;

/** Where NestJS puts what `Locked` needs, on whatever has a method of that kind. */
const LOCKS = "__claimlockLocks";

/**
 * The method runs under a lock, one call at a time of all processes. It gets the lock as an argument after its own, and from
 * {@link currentLock}. Whatever it returns, its callers get a promise: of the last value, where that is an Observable, which is
 * subscribed to at once and keeps the lock until it completes.
 *
 * @param resource What is locked: a function of the arguments, or a text in which `{0}` stands for the first argument, `{0.id}` for
 *   its `id`, and `{id}` for the `id` of the first argument that has one.
 */
export function Locked<A extends unknown[]>(
  resource: string | ((...args: A) => string),
  options: LockedOptions = {},
): MethodDecorator {
  return (target, name, descriptor) => {
    Inject(ClaimlockLocks)(target, LOCKS);
    const method = descriptor.value as AnyMethod;
    const locked = async function (this: { [LOCKS]?: ClaimlockLocks }, ...args: A): Promise<unknown> {
      const locks = this[LOCKS];
      if (locks === undefined) {
        throw new Error(
          `${String(name)} is @Locked(), but ClaimlockModule is not imported, or NestJS did not make its object`,
        );
      }
      const resourceName = typeof resource === "string" ? filled(resource, args) : resource(...args);
      let isStarted = false;
      try {
        return await locks.withLock(resourceName, { ...options, wait: options.wait ?? 0 }, (lock) => {
          isStarted = true;
          const result = method.apply(this, withLast(args, method.length, lock) as never[]);
          // Its work is done as it is subscribed to.
          return isObservable(result) ? lastValueFrom(result, { defaultValue: undefined }) : result;
        });
      } catch (error) {
        if (!isStarted && error instanceof LockHeld) {
          lockedOut.set(error, locked);
        }
        throw error;
      }
    };
    Object.defineProperty(locked, "name", { value: method.name });
    // What other decorators have said of the method is said of what takes its place.
    for (const key of Reflect.getMetadataKeys(method)) {
      Reflect.defineMetadata(key, Reflect.getMetadata(key, method), locked);
    }
    descriptor.value = locked as typeof descriptor.value;
  };
}

/** Whether this was thrown as the lock of this very method was held: nothing of it has run. */
export function wasLockedOut(error: unknown, method: unknown): boolean {
  return typeof error === "object" && error !== null && lockedOut.get(error) === method;
}

/** The error format of a request's `@Idempotent()` handler, which overrides the module's. */
export const problemBodies = new WeakMap<NestRequest, ProblemBody<NestRequest> | undefined>();

/** Answers requests whose lock is held: 409, with when to try again. */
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
    const detail = "What this request works on is being worked on by another one. Try again later.";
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

/** The lock comes after the arguments that were given, or in the place of the method's last parameter if that is further on. */
function withLast(args: unknown[], parameters: number, lock: HeldLock): unknown[] {
  const all = [...args];
  all[Math.max(args.length, parameters - 1)] = lock;
  return all;
}

function filled(template: string, args: readonly unknown[]): string {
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
      throw new TypeError(`the arguments have nothing for {${path}} in the name of the lock "${template}"`);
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
