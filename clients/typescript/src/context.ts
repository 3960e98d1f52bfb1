import type { LateWrites } from "./effects/late-writes.js";
import { Cancelled } from "./errors.js";
import type { KeepAlive, ManagedLease } from "./lease/keep-alive.js";
import type { BackgroundTasks } from "./lease/pending-grant.js";
import { clientClosed, copyError, type RpcClient } from "./transport/rpc-client.js";
import { type Cancellation, withAnySignal } from "./util/signals.js";
import { now, withTimeout } from "./util/time.js";

/** State shared by a client and its claims and locks. */
export interface Context {
  readonly rpc: RpcClient;
  readonly keepAlive: KeepAlive;
  readonly background: BackgroundTasks;
  /** Aborts when `close()` starts. */
  readonly closing: Cancellation;
  /** Aborts when `close()` reports the remaining leases as lost. */
  readonly closed: Cancellation;
  readonly lateWrites: LateWrites;
}

/** Runs a step that the caller or `close()` can cancel. `close()` waits for it, and thus for its rollback. */
export function untilClosed<T>(
  { closing, background }: Context,
  caller: AbortSignal | undefined,
  step: (stop: AbortSignal) => Promise<T>,
): Promise<T> {
  const running = withAnySignal([caller, closing], step);
  background.run(() => running);
  return running.catch((error: unknown) => {
    throw error instanceof Cancelled && !caller?.aborted ? copyError(clientClosed(), error) : error;
  });
}

/** Removes a lease from the keep-alive stream. */
export function detachLease({ rpc, keepAlive, background }: Context, managed: ManagedLease): void {
  const detached = keepAlive.detach(managed);
  if (detached !== undefined && managed.lease.endOnClose !== undefined) {
    // Closing the stream before the detach is acknowledged would still end this lease.
    background.run(() => withTimeout(rpc.settings.callTimeout, detached, { keepsAlive: true }));
  }
}

/** The time until `limit` as a call timeout, which must be positive. */
export function timeLeft(limit: number): number {
  return Math.max(1, limit - now());
}
