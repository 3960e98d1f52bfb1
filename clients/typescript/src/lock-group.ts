import { type Context, untilClosed } from "./context.js";
import { fence } from "./effects/fence.js";
import type { Database, TransactionOptions } from "./effects/types.js";
import { LeaseLost, LockHeld } from "./errors.js";
import { WaitBudget } from "./lease/pending-grant.js";
import { checkOnRead } from "./lease/renewer.js";
import { newToken } from "./lease/tokens.js";
import { type AcquiredLock, acquire, checkFixed, spendToken } from "./lock.js";
import { detached } from "./transport/trace.js";
import { checkLockOptions, lockName } from "./transport/wire.js";
import type { CallOptions, FixedLockGroup, LockOptions, LockResource } from "./types.js";
import { CALL_OPTIONS, checkOptions } from "./util/check-options.js";
import { invalid } from "./util/invalid-argument.js";
import { Cancellation, onAbort } from "./util/signals.js";
import { now, sleep, throwIfAborted } from "./util/time.js";

const MAX_LOCKS = 1000;
/** A group of up to this many locks is acquired one at a time. */
const MAX_UNBATCHED = 16;
const BATCH_SIZE = 64;

/** One lock of a group, with each form of its name that the caller gave. */
interface Member extends Pick<LockOptions, "mode" | "maxHolders"> {
  readonly names: [string, ...string[]];
}

export async function acquireAll(context: Context, resources: readonly LockResource[], options: LockOptions) {
  checkLockOptions(options);
  const unsupported = (["token", "holdAtLeast", "mode", "maxHolders"] as const).find((name) => options[name]);
  if (unsupported !== undefined) {
    throw invalid(unsupported, "cannot be set for a whole lock group");
  }
  const members = inByteOrder(resources);
  const request = (signal: AbortSignal | undefined) => acquireMembers(context, members, { ...options, signal });
  return checkFixed(options) ? untilClosed(context, options.signal, request) : request(options.signal);
}

async function acquireMembers(context: Context, members: readonly Member[], options: LockOptions): Promise<LockGroup> {
  const isFixed = options.renew === false;
  const { end = 0 } = WaitBudget.forLock(options.wait ?? Infinity);
  const locks: AcquiredLock[] = [];
  const fencingTokens = new Map<string, bigint>();
  const finished = new Cancellation();
  const rollbacks: Promise<unknown>[] = [];
  const stop = new AbortController();
  const stopOn = (signal?: AbortSignal) => onAbort(signal, () => stop.abort(signal?.reason));
  const listeners = [stopOn(options.signal)];
  const keep = (lock: AcquiredLock, names: readonly string[]) => {
    locks.push(lock);
    listeners.push(stopOn(lock.signal));
    if (lock.signal.aborted) {
      stop.abort(lock.signal.reason);
    }
    names.forEach((name) => void fencingTokens.set(name, lock.fencingToken));
    if (isFixed) {
      detached(() => renewUntil(finished, lock)).catch(() => {});
    }
  };
  const acquireSingly = async (rest: readonly Member[]) => {
    for (const { names, mode, maxHolders } of rest) {
      const request = { ...options, mode, maxHolders, wait: Math.max(0, end - now()), signal: stop.signal };
      const lock = await acquire(context, names[0], request, { rollbacks });
      if (lock instanceof LockHeld) {
        throw lock;
      }
      keep(lock, names);
    }
  };
  try {
    throwIfAborted(options.signal);
    // Equal groups queue for their first lock instead of competing for the others.
    await acquireSingly(members.slice(0, 1));
    while (members.length > MAX_UNBATCHED && locks.length < members.length && now() < end && rollbacks.length === 0) {
      const batch = members.slice(locks.length, locks.length + BATCH_SIZE);
      const trying = tryBatch(context, batch, { ...options, signal: stop.signal }, keep);
      context.background.run(() => trying.then((releases) => Promise.allSettled(releases)));
      rollbacks.push(...(await trying));
    }
    if (!stop.signal.aborted) {
      // Waiting for a lock while a later one may be held could deadlock.
      await Promise.all(rollbacks);
    }
    await acquireSingly(members.slice(locks.length));
    const group = new LockGroup(locks, fencingTokens);
    if (isFixed) {
      await group.renew(undefined, { timeout: options.timeout, signal: stop.signal });
    }
    return group;
  } catch (error) {
    const loss = options.signal?.aborted ? undefined : stop.signal.reason;
    const released = Promise.allSettled([...rollbacks, ...locks.map((lock) => lock.sendRelease())]);
    context.background.run(() => released);
    await released;
    throw loss ?? error;
  } finally {
    finished.abort();
    listeners.forEach((unlisten) => void unlisten());
  }
}

/**
 * Tries the locks at once, without waiting, and keeps those before the first that is not granted. Returns the releases
 * of all other tokens: even a refused one may have a request in flight.
 */
async function tryBatch(
  context: Context,
  batch: readonly Member[],
  options: LockOptions,
  keep: (lock: AcquiredLock, names: readonly string[]) => void,
): Promise<Promise<void>[]> {
  const tries = batch.map(({ names, mode, maxHolders }) => {
    const token = newToken();
    const request = { ...options, mode, maxHolders, token, wait: 0 };
    const granted = acquire(context, names[0], request, { isSpeculative: true }).then(
      (lock) => (lock instanceof LockHeld ? undefined : lock),
      // An error that persists is reported when the lock is requested singly.
      () => undefined,
    );
    return { names, token, granted };
  });
  for (const [index, { names, granted }] of tries.entries()) {
    const lock = await granted;
    if (lock === undefined) {
      return tries.slice(index).map(async (later) => {
        (await later.granted)?.leave();
        await spendToken(context, later.names[0], later.token);
      });
    }
    keep(lock, names);
  }
  return [];
}

/** Keeps a fixed lock while the rest of its group is awaited. Its signal reports a loss. Rejects once `finished` aborts. */
async function renewUntil(finished: Cancellation, lock: AcquiredLock): Promise<void> {
  const interval = lock.grant.renewer.lease / 3;
  for (let last = now(); ;) {
    await sleep(last + interval - now(), finished);
    last = now();
    await lock.renew(undefined, { signal: finished }).catch(() => {});
  }
}

/** Merges repeats, and sorts by the names as sent. Every client uses this order, which prevents deadlocks. */
function inByteOrder(resources: readonly LockResource[]): Member[] {
  if (!Array.isArray(resources)) {
    throw invalid("resources", "expected an array");
  }
  const members = new Map<string, Member>();
  for (const [index, entry] of resources.entries()) {
    const { resource, mode, maxHolders } = typeof entry === "string" ? { resource: entry } : { ...entry };
    if (typeof resource !== "string") {
      throw invalid("resources", `expected a name at index ${index}, got ${resource}`);
    }
    checkOptions("lockAll member", typeof entry === "string" ? undefined : entry, ["resource", "mode", "maxHolders"]);
    const name = lockName(resource);
    const member = { mode: mode ?? "exclusive", maxHolders: maxHolders ?? 0 };
    const earlier = members.get(name);
    if (earlier === undefined) {
      members.set(name, { ...member, names: [resource] });
    } else if (earlier.mode === member.mode && earlier.maxHolders === member.maxHolders) {
      earlier.names.push(resource);
    } else {
      throw invalid("resources", `${JSON.stringify(resource)} is repeated with different options at index ${index}`);
    }
  }
  if (members.size > MAX_LOCKS) {
    throw invalid("resources", `expected at most ${MAX_LOCKS} distinct names, got ${members.size}`);
  }
  // The server accepts only ASCII, in which string order is byte order.
  return [...members].sort(([a], [b]) => (a < b ? -1 : 1)).map(([, member]) => member);
}

/**
 * Aborts `controller` at the first loss, and leaves the other locks. Returns a function that reads that loss. Its
 * listeners last as long as the leases, so they refer to no handle of a fixed lease, which retains an async context.
 */
function forwardLoss(locks: readonly AcquiredLock[], controller: AbortController): () => LeaseLost | undefined {
  const renewers = locks.map((lock) => lock.grant.renewer);
  const renewed = locks.filter((lock) => !lock.isFixed);
  let first: LeaseLost | undefined;
  const loss = () => first ?? renewers.find((renewer) => renewer.loss)?.loss;
  checkOnRead(controller.signal, loss);
  for (const { signal } of renewers) {
    signal.throwIfAborted();
    onAbort(signal, () => {
      if (first !== undefined) {
        return;
      }
      first = signal.reason;
      controller.abort(first);
      // Deferred, because a closing client must reach every `endOnClose` lease before it is detached.
      queueMicrotask(() => {
        renewers.forEach((renewer) => void renewer.stop());
        renewed.forEach((lock) => void lock.leave());
      });
    });
  }
  return loss;
}

export class LockGroup implements FixedLockGroup {
  readonly #locks: readonly AcquiredLock[];
  readonly #controller = new AbortController();
  readonly signal: AbortSignal = this.#controller.signal;
  readonly fencingTokens: ReadonlyMap<string, bigint>;
  readonly #firstLoss: () => LeaseLost | undefined;
  #isSettled = false;

  constructor(locks: readonly AcquiredLock[], fencingTokens: ReadonlyMap<string, bigint>) {
    this.#locks = locks;
    this.fencingTokens = fencingTokens;
    this.#firstLoss = forwardLoss(locks, this.#controller);
  }

  get loss(): LeaseLost | undefined {
    return this.#firstLoss();
  }

  fence(transaction: Database, options?: TransactionOptions): Promise<void> {
    const grants = this.#locks.map((lock) => lock.grant);
    return fence(transaction, grants, options);
  }

  run<T>(work: () => Promise<T> | T): Promise<T> {
    const working = (async () => work())();
    return Promise.race([working, ...this.#locks.map((lock) => lock.run(() => working))]);
  }

  interrupt(reason: unknown): void {
    this.#controller.abort(reason);
  }

  async renew(lease?: number, options?: CallOptions): Promise<void> {
    await this.#callAll((lock) => lock.renew(lease, options));
    // One lock may have expired while another's renewal was pending.
    if (this.loss !== undefined) {
      throw this.loss;
    }
  }

  async release(options?: CallOptions): Promise<void> {
    checkOptions("release", options, CALL_OPTIONS);
    this.#isSettled = true;
    return this.#callAll((lock) => lock.release(options));
  }

  sendRelease(): Promise<unknown> {
    return Promise.allSettled(this.#locks.map((lock) => lock.sendRelease()));
  }

  /** Makes a call for each lock, unless the group is lost. Waits for all of them, and prefers to throw a loss. */
  async #callAll(call: (lock: AcquiredLock) => Promise<unknown>): Promise<void> {
    if (this.loss !== undefined) {
      this.#locks.forEach((lock) => void lock.grant.renewer.recordExpiry());
      throw this.loss;
    }
    const errors: unknown[] = [];
    await Promise.all(this.#locks.map((lock) => call(lock).catch((error) => errors.push(error))));
    if (errors.length > 0) {
      throw this.loss ?? errors.find((error) => error instanceof LeaseLost) ?? errors[0];
    }
  }

  leave(): void {
    this.#isSettled = true;
    this.#locks.forEach((lock) => void lock.leave());
  }

  async [Symbol.asyncDispose](): Promise<void> {
    if (!this.#isSettled) {
      await this.release().catch((error) => (error instanceof LeaseLost ? Promise.reject(error) : undefined));
    }
  }
}
