import type { Context } from "./context.js";
import { fence } from "./effects/fence.js";
import type { Database, TransactionOptions } from "./effects/types.js";
import { LeaseLost, LockHeld } from "./errors.js";
import { WaitBudget } from "./lease/pending-grant.js";
import { checkOnRead } from "./lease/renewer.js";
import { type AcquiredLock, acquire } from "./lock.js";
import type { CallOptions, HeldLockGroup, LockOptions, LockResource } from "./types.js";
import { invalid } from "./util/invalid-argument.js";
import { onAbort } from "./util/signals.js";
import { now, throwIfAborted } from "./util/time.js";

export async function acquireAll(context: Context, resources: readonly LockResource[], options: LockOptions) {
  const unsupported = (["token", "holdAtLeast", "mode", "maxHolders"] as const).find((name) => options[name]);
  if (unsupported !== undefined) {
    throw invalid(unsupported, "cannot be set for a whole lock group");
  }
  const { end = 0 } = WaitBudget.forLock(options.wait ?? Infinity);
  const locks: AcquiredLock[] = [];
  const rollbacks: Promise<unknown>[] = [];
  const stop = new AbortController();
  const stopOn = (signal?: AbortSignal) => onAbort(signal, () => stop.abort(signal?.reason));
  const listeners = [stopOn(options.signal)];
  try {
    throwIfAborted(options.signal);
    for (const { resource, mode, maxHolders } of inByteOrder(resources)) {
      const request = { ...options, mode, maxHolders, wait: Math.max(0, end - now()), signal: stop.signal };
      const lock = await acquire(context, resource, request, { rollbacks });
      if (lock instanceof LockHeld) {
        throw lock;
      }
      locks.push(lock);
      listeners.push(stopOn(lock.signal));
      locks.forEach(({ signal }) => void signal.throwIfAborted());
    }
    return new LockGroup(locks);
  } catch (error) {
    const loss = options.signal?.aborted ? undefined : stop.signal.reason;
    const released = Promise.allSettled([...rollbacks, ...locks.map((lock) => lock.release())]);
    context.background.run(() => released);
    await released;
    throw loss ?? error;
  } finally {
    listeners.forEach((unlisten) => void unlisten());
  }
}

/** Every client uses this order, which prevents deadlocks. */
function inByteOrder(resources: readonly LockResource[]): Exclude<LockResource, string>[] {
  if (!Array.isArray(resources) || resources.length < 1 || resources.length > 64) {
    throw invalid("resources", "expected an array of 1 to 64 resources");
  }
  const entries = Array.from(resources, (entry) => (typeof entry === "string" ? { resource: entry } : { ...entry }));
  const names = entries.map(({ resource }) => resource);
  const index = names.findIndex((name, at) => typeof name !== "string" || names.indexOf(name) < at);
  if (index >= 0) {
    throw invalid("resources", `expected a unique name at index ${index}, got ${names[index]}`);
  }
  return entries.sort((a, b) => Buffer.compare(Buffer.from(a.resource), Buffer.from(b.resource)));
}

export class LockGroup implements HeldLockGroup {
  readonly #locks: readonly AcquiredLock[];
  readonly #controller = new AbortController();
  readonly signal: AbortSignal = this.#controller.signal;
  readonly fencingTokens: ReadonlyMap<string, bigint>;
  #loss: LeaseLost | undefined;
  #isSettled = false;

  constructor(locks: readonly AcquiredLock[]) {
    this.#locks = locks;
    this.fencingTokens = new Map(locks.map((lock) => [lock.resource, lock.fencingToken]));
    checkOnRead(this.signal, () => this.loss);
    for (const { signal } of locks) {
      signal.throwIfAborted();
      onAbort(signal, () => {
        this.#loss ??= signal.reason;
        this.interrupt(this.#loss);
        // Deferred, because a closing client must reach every `endOnClose` lease before it is detached.
        queueMicrotask(() => locks.forEach((lock) => void lock.leave()));
      });
    }
  }

  get loss(): LeaseLost | undefined {
    return this.#loss ?? this.#locks.find((lock) => lock.loss)?.loss;
  }

  fence(transaction: Database, options?: TransactionOptions): Promise<void> {
    const grants = this.#locks.map((lock) => lock.grant);
    return fence(transaction, grants, options);
  }

  run<T>(work: () => Promise<T> | T): Promise<T> {
    const working = (async () => work())();
    return Promise.race(this.#locks.map((lock) => lock.run(() => working)));
  }

  interrupt(reason: unknown): void {
    this.#controller.abort(reason);
  }

  async release(options?: CallOptions): Promise<void> {
    this.#isSettled = true;
    if (this.loss !== undefined) {
      throw this.loss;
    }
    const errors: unknown[] = [];
    await Promise.all(this.#locks.map((lock) => lock.release(options).catch((error) => errors.push(error))));
    if (errors.length > 0) {
      throw errors.find((error) => error instanceof LeaseLost) ?? errors[0];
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
