import { setTimeout as pause } from "node:timers/promises";
import { withLock as claimlock } from "../claimlock/lock.js";
import { withWatchedLock as handWritten } from "../hand/watchdog.js";
import { getInto, LEASE } from "../support/work.js";

/** Claimlock's default for a renewed lease. */
const LOCK_DELAY = 5000;

export const title = "A watchdog renews another holder's lock";
export const told = {
  "hand-written": "a dead holder keeps the lock",
  claimlock: "lock freed, stale holder notified",
};
export const work = { "hand-written": getInto(handWritten), claimlock: getInto(claimlock) };

export async function sequence({ start }) {
  // A is paused inside, for longer than its lock lasts, and so B gets in. A goes on, and so does its watchdog.
  const a = start();
  await a.at("inside");
  await a.pause();
  const b = start();
  await b.at("inside");
  a.resume();

  // B dies. When its lock should have ended twice over, and any lock delay with it, C comes.
  await b.kill();
  await pause(2 * LEASE + LOCK_DELAY);
  const c = start("once");
  const { step } = await c.at("inside", "refused");
  if (step === "refused") return "a dead holder keeps the lock";
  await a.at("told");
  return "lock freed, stale holder notified";
}
