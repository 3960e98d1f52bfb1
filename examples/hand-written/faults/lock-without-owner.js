import { withLock as claimlock } from "../claimlock/lock.js";
import { withLock as handWritten } from "../hand/lock.js";
import { getInto } from "../support/work.js";

export const title = "A paused holder releases its successor's lock";
export const told = { "hand-written": "two holders", claimlock: "one holder" };
export const work = { "hand-written": getInto(handWritten), claimlock: getInto(claimlock) };

export async function sequence({ start }) {
  // A is paused inside, for longer than its lock lasts, and so B gets in.
  const a = start();
  const insideA = await a.at("inside");
  await a.pause();
  const b = start();
  await b.at("inside");

  // A goes on, and leaves. C comes, while B is still inside.
  a.resume();
  insideA.go();
  await a.at("out");
  const c = start("once");
  const { step } = await c.at("inside", "refused");
  return step === "inside" ? "two holders" : "one holder";
}
