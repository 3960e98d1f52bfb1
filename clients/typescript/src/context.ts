import type { KeepAlive, Member } from "./lease/keep-alive.js";
import type { Background } from "./lease/pending-grant.js";
import type { Caller } from "./transport/rpc-client.js";
import { now, within } from "./util/time.js";

/** What a client and all that is held by it share. */
export interface Context {
  readonly caller: Caller;
  readonly keepAlive: KeepAlive;
  readonly background: Background;
}

/** Has a lease renewed no more. */
export function giveUp({ caller, keepAlive, background }: Context, member: Member): void {
  const detached = keepAlive.giveUp(member);
  if (member.lease.endOnClose !== undefined) {
    // One that was to end with the stream may do so still, unless its end is waited for.
    background.run(() => within(caller.settings.callTimeout, detached, { keepsAlive: true }));
  }
}

/** What is left of a lease's time for a call, which takes some at least. */
export function timeLeft(limit: number): number {
  return Math.max(1, limit - now());
}
