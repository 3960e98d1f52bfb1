import type { Duration } from "@bufbuild/protobuf/wkt";
import { Cancelled, ClaimlockError } from "../errors.js";
import { onAbort } from "./signals.js";

/** Milliseconds on the monotonic clock of this process. */
export function now(): number {
  return performance.now();
}

/** A duration as the messages have it; nothing for nothing. */
export function toWire(milliseconds: number | undefined, name: string): Duration | undefined {
  if (milliseconds === undefined) {
    return undefined;
  }
  if (!Number.isFinite(milliseconds) || milliseconds < 0) {
    throw new ClaimlockError("INVALID", `${name} is ${milliseconds}: give it in milliseconds, 0 or more`, {
      reason: "INVALID_FIELD",
      fields: [{ field: name, description: "not a number of milliseconds" }],
      nothingHappened: true,
    });
  }
  const seconds = Math.floor(milliseconds / 1000);
  const nanos = Math.min(Math.round((milliseconds - seconds * 1000) * 1e6), 999_999_999);
  return { $typeName: "google.protobuf.Duration", seconds: BigInt(seconds), nanos };
}

/** What is told as time left, in milliseconds; nothing told, or less than nothing, is none. */
export function fromWire(duration: Duration | undefined): number {
  return duration === undefined ? 0 : Math.max(0, Number(duration.seconds) * 1000 + duration.nanos / 1e6);
}

/** Node's timers take no longer time: they fire at once. */
const LONGEST_TIMER = 0x7fff_ffff;
/** What fires this much later than it should was held up by this process itself. */
const HELD_UP = 250;
/** How long it then takes at most until what had come meanwhile is read. */
const CATCHING_UP = 500;

/** What an alarm does beside ringing. */
export interface AlarmOptions {
  /** Whether it keeps the process from ending. */
  keepsAlive: boolean;
  /** Whether it rings later where the process was held up, so that what came in time is read before. */
  isPatient?: boolean;
}

/**
 * Rings once the monotonic clock has come to a moment. Node's timers alone fire early by fractions, at once where they are far
 * away, and late where the process was held up.
 */
export class Alarm {
  #timer: NodeJS.Timeout | undefined;
  #extended = false;
  readonly #ring: () => void;
  readonly #options: AlarmOptions;

  constructor(options: AlarmOptions, ring: () => void) {
    this.#options = options;
    this.#ring = ring;
  }

  /** To ring at this moment, and no other. */
  set(moment: number): void {
    this.#extended = false;
    this.#wait(moment);
  }

  clear(): void {
    clearTimeout(this.#timer);
    this.#timer = undefined;
  }

  #wait(moment: number): void {
    clearTimeout(this.#timer);
    const left = Math.max(0, Math.ceil(moment - now()));
    this.#timer = setTimeout(() => this.#fired(moment), Math.min(left, LONGEST_TIMER));
    if (!this.#options.keepsAlive) {
      this.#timer.unref();
    }
  }

  #fired(moment: number): void {
    const late = now() - moment;
    if (late < 0) {
      this.#wait(moment);
    } else if (this.#options.isPatient && late > HELD_UP && !this.#extended) {
      this.#extended = true;
      this.#wait(now() + CATCHING_UP);
    } else {
      this.#timer = undefined;
      this.#ring();
    }
  }
}

/** Waits for so many milliseconds, or until the signal is aborted. */
export async function sleep(milliseconds: number, signal?: AbortSignal): Promise<void> {
  throwIfAborted(signal);
  const until = now() + milliseconds;
  await new Promise<void>((resolve, reject) => {
    const end = (settle: () => void) => {
      alarm.clear();
      unlisten();
      settle();
    };
    const unlisten = onAbort(signal, () => end(() => reject(new Cancelled(signal?.reason))));
    const alarm = new Alarm({ keepsAlive: true }, () => end(resolve));
    alarm.set(until);
  });
}

/** @throws Cancelled where the caller has given up. */
export function throwIfAborted(signal: AbortSignal | undefined): void {
  if (signal?.aborted) {
    throw new Cancelled(signal.reason);
  }
}

/** What comes of it in time; nothing where that is too late. */
export async function within<T>(
  milliseconds: number,
  promise: Promise<T>,
  options: { keepsAlive: boolean },
): Promise<T | undefined> {
  let alarm: Alarm | undefined;
  const late = new Promise<undefined>((resolve) => {
    alarm = new Alarm({ ...options, isPatient: true }, () => resolve(undefined));
    alarm.set(now() + milliseconds);
  });
  try {
    return await Promise.race([promise, late]);
  } finally {
    alarm?.clear();
  }
}
