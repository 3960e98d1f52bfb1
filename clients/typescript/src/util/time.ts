// Not the globals, which fake timers replace: the server keeps real time.
import { performance } from "node:perf_hooks";
import { clearTimeout, setTimeout } from "node:timers";
import type { Duration } from "@bufbuild/protobuf/wkt";
import { Cancelled, ClaimlockError } from "../errors.js";
import { onAbort, type Signal } from "./signals.js";

/** Milliseconds on the monotonic clock of this process. */
export function now(): number {
  return performance.now();
}

/** Converts milliseconds to a protobuf duration. */
export function toWire(milliseconds: number | undefined, name: string): Duration | undefined {
  if (milliseconds === undefined) {
    return undefined;
  }
  if (!Number.isFinite(milliseconds) || milliseconds < 0) {
    throw new ClaimlockError("INVALID", `${name} must be a non-negative number of milliseconds, got ${milliseconds}`, {
      reason: "INVALID_FIELD",
      fields: [{ field: name, description: "not a number of milliseconds" }],
      nothingHappened: true,
    });
  }
  const seconds = Math.floor(milliseconds / 1000);
  const nanos = Math.min(Math.round((milliseconds - seconds * 1000) * 1e6), 999_999_999);
  return { $typeName: "google.protobuf.Duration", seconds: BigInt(seconds), nanos };
}

/** Converts a protobuf duration to milliseconds. A missing or negative duration becomes 0. */
export function fromWire(duration: Duration | undefined): number {
  return duration === undefined ? 0 : Math.max(0, Number(duration.seconds) * 1000 + duration.nanos / 1e6);
}

/** Node.js fires longer timers immediately. */
const MAX_TIMER_DELAY = 0x7fff_ffff;
/** A timer this late indicates that the event loop was blocked. */
const STALL_THRESHOLD = 250;
/** Time to process the I/O that arrived during a stall. */
const STALL_GRACE = 500;

export interface TimerOptions {
  /** Whether the timer keeps the process alive. */
  keepsAlive: boolean;
  /** Postpone once after an event loop stall, so that responses that arrived in time are read first. */
  graceAfterStall?: boolean;
}

/**
 * Fires at a deadline on the monotonic clock. Plain Node.js timers can fire slightly early, overflow on long delays,
 * and fire late after a stall.
 */
export class DeadlineTimer {
  #timer: NodeJS.Timeout | undefined;
  #extended = false;
  readonly #callback: () => void;
  readonly #options: TimerOptions;

  constructor(options: TimerOptions, callback: () => void) {
    this.#options = options;
    this.#callback = callback;
  }

  get isSet(): boolean {
    return this.#timer !== undefined;
  }

  /** Replaces any previous deadline. */
  set(deadline: number): void {
    this.#extended = false;
    this.#wait(deadline);
  }

  clear(): void {
    clearTimeout(this.#timer);
    this.#timer = undefined;
  }

  #wait(deadline: number): void {
    clearTimeout(this.#timer);
    const left = Math.max(0, Math.ceil(deadline - now()));
    this.#timer = setTimeout(() => this.#fired(deadline), Math.min(left, MAX_TIMER_DELAY));
    if (!this.#options.keepsAlive) {
      this.#timer.unref();
    }
  }

  #fired(deadline: number): void {
    const late = now() - deadline;
    if (late < 0) {
      this.#wait(deadline);
    } else if (this.#options.graceAfterStall && late > STALL_THRESHOLD && !this.#extended) {
      this.#extended = true;
      this.#wait(now() + STALL_GRACE);
    } else {
      this.#timer = undefined;
      this.#callback();
    }
  }
}

/** Sleeps, or rejects with `Cancelled` when the signal aborts. */
export async function sleep(milliseconds: number, signal?: Signal, options = { keepsAlive: true }): Promise<void> {
  throwIfAborted(signal);
  const until = now() + milliseconds;
  await new Promise<void>((resolve, reject) => {
    const end = (settle: () => void) => {
      timer.clear();
      unlisten();
      settle();
    };
    const unlisten = onAbort(signal, () => end(() => reject(new Cancelled(signal?.reason))));
    const timer = new DeadlineTimer(options, () => end(resolve));
    timer.set(until);
  });
}

/** @throws Cancelled if the signal is aborted. */
export function throwIfAborted(signal: Signal | undefined): void {
  if (signal?.aborted) {
    throw new Cancelled(signal.reason);
  }
}

/** Awaits a promise, or resolves to undefined on timeout. */
export async function withTimeout<T>(
  milliseconds: number,
  promise: Promise<T>,
  options: { keepsAlive: boolean },
): Promise<T | undefined> {
  let timer: DeadlineTimer | undefined;
  const late = new Promise<undefined>((resolve) => {
    timer = new DeadlineTimer({ ...options, graceAfterStall: true }, () => resolve(undefined));
    timer.set(now() + milliseconds);
  });
  try {
    return await Promise.race([promise, late]);
  } finally {
    timer?.clear();
  }
}
