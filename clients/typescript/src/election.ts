import { inspect, types } from "node:util";
import { create } from "@bufbuild/protobuf";
import { type Context, untilClosed } from "./context.js";
import { Cancelled, ClaimlockError, LockHeld } from "./errors.js";
import { CoordinationService } from "./gen/claimlock/v1/coordination_pb.js";
import { type AcquiredLock, acquire } from "./lock.js";
import { DRAINING } from "./transport/failure.js";
import { clientClosed, type RpcOptions } from "./transport/rpc-client.js";
import { lockName } from "./transport/wire.js";
import type { Leader, LeaderWork, LeadOptions, LockOptions, ObserveOptions } from "./types.js";
import { checkOptions } from "./util/check-options.js";
import { checkWork, generatorError } from "./util/check-work.js";
import { escapeControls } from "./util/escape-controls.js";
import { invalid } from "./util/invalid-argument.js";
import { onAbort } from "./util/signals.js";
import { DeadlineTimer, now, sleep, throwIfAborted, toWire } from "./util/time.js";

const { watchLock } = CoordinationService.method;
const MIN_PAUSE = 100;
const STABLE_TERM = 5000;
const WATCH_WAIT = 15_000;

export async function lead<T>(context: Context, name: string, work: LeaderWork<T>, options: LeadOptions): Promise<T> {
  checkWork(work);
  if ((options as LockOptions).renew === false) {
    throw invalid("renew", "an election cannot have a fixed lease; use a lock instead");
  }
  checkOptions("lead", options, ["holder", "lease", "lockDelay", "endOnClose", "grace", "signal", "onError"]);
  const { holder, lease = 15_000, lockDelay, endOnClose, grace = 30_000, signal } = options;
  toWire(grace === Infinity ? 0 : grace, "grace");
  const report = reporter(name, options);
  const request = { holder, lease, lockDelay, endOnClose, wait: Infinity, standby: true };
  const campaign = (stop: AbortSignal) => acquire(context, name, { ...request, signal: stop }, { onOutage: report });
  for (let failures = 0; ; failures += 1) {
    const lock = await attempt(context, signal, report, campaign);
    if (lock !== undefined && !(lock instanceof LockHeld)) {
      const started = now();
      const outcome = await runTerm(lock, work, signal, grace);
      failures = now() - started > STABLE_TERM ? 0 : failures;
      // Disposal does not release a lock that was lost, or left after the grace period.
      await lock[Symbol.asyncDispose]().catch((loss) => context.closing.aborted || report(loss));
      if (outcome?.status === "fulfilled") {
        return types.isGeneratorObject(outcome.value) ? Promise.reject(generatorError()) : outcome.value;
      } else if (outcome !== undefined) {
        report(outcome.reason);
      }
    }
    await attempt(context, signal, report, (stop) => sleep(backoff(failures, 5000), stop));
  }
}

/** Waits for the work to settle. Returns its outcome, or undefined if it only stopped for a loss or cancellation. */
async function runTerm<T>(lock: AcquiredLock, work: LeaderWork<T>, caller: AbortSignal | undefined, grace: number) {
  const { fencingToken, signal } = lock;
  if (caller?.aborted || signal.aborted) {
    return undefined;
  }
  const timer = new DeadlineTimer({ keepsAlive: false }, () => lock.leave());
  const unlisten = onAbort(caller, () => {
    timer.set(now() + grace);
    lock.interrupt(caller?.reason);
  });
  const term = { fencingToken, signal, fence: lock.fence.bind(lock) };
  const [outcome] = await Promise.allSettled([lock.run(() => work(term))]);
  unlisten();
  timer.clear();
  const wasStopped = signal.aborted && (outcome.status === "fulfilled" || isAbort(outcome.reason, signal));
  lock.interrupt(new DOMException("the term has ended", "AbortError"));
  return wasStopped ? undefined : outcome;
}

function isAbort(error: Error | undefined, signal: AbortSignal): boolean {
  return error === signal.reason || error?.name === "AbortError" || error instanceof Cancelled;
}

/** Returns the leader. Given a known state, first waits for it to change. */
export async function watch({ rpc }: Context, name: string, options: RpcOptions, known?: bigint) {
  const poll = known === undefined ? {} : { knownFencingToken: known, wait: toWire(WATCH_WAIT, "wait") };
  const request = create(watchLock.input, { tenant: rpc.settings.tenant, resource: lockName(name), ...poll });
  const { holder } = await rpc.call(watchLock, request, options);
  return holder === undefined ? null : { holder: holder.holder, fencingToken: holder.fencingToken };
}

export async function* observe(context: Context, name: string, options: ObserveOptions): AsyncGenerator<Leader | null> {
  checkOptions("observe", options, ["signal", "onError"]);
  const report = reporter(name, options);
  let known: bigint | undefined;
  const poll = (signal: AbortSignal) => watch(context, name, { signal, onOutage: report }, known);
  for (let failures = 0; ;) {
    const leader = await attempt(context, options.signal, report, poll);
    failures = leader === undefined ? failures + 1 : 0;
    if (leader !== undefined && (leader?.fencingToken ?? 0n) !== known) {
      known = leader?.fencingToken ?? 0n;
      yield leader;
    } else {
      const pause = Math.max(MIN_PAUSE, backoff(failures, 1000));
      await attempt(context, options.signal, report, (stop) => sleep(pause, stop));
    }
  }
}

/** Runs a step that the caller or `close()` can cancel. Throws fatal errors; reports others and returns undefined. */
async function attempt<T>(
  context: Context,
  caller: AbortSignal | undefined,
  report: (error: unknown) => void,
  step: (stop: AbortSignal) => Promise<T>,
): Promise<T | undefined> {
  throwIfAborted(caller);
  const { closing } = context;
  try {
    throwIfAborted(closing);
    return await untilClosed(context, caller, step);
  } catch (error) {
    throwIfAborted(caller);
    const { kind = "", reason = "" } = error instanceof ClaimlockError ? error : {};
    if (closing.aborted || ["INVALID", "UNAUTHENTICATED", "FORBIDDEN"].includes(kind)) {
      throw closing.aborted ? clientClosed() : error;
    } else if (reason !== DRAINING) {
      report(error);
    }
    return undefined;
  }
}

/** A callback that throws or rejects must not end the election. */
function reporter(name: string, { onError }: ObserveOptions): (error: unknown) => void {
  const warn = (error: unknown) =>
    process.emitWarning(`election "${escapeControls(name)}": ${inspect(error)}`, "ClaimlockWarning");
  return (error) => void (async () => (onError ?? warn)(error))().catch(warn);
}

function backoff(failures: number, longest: number): number {
  return Math.min(MIN_PAUSE * 2 ** failures, longest) * (0.5 + Math.random() / 2);
}
