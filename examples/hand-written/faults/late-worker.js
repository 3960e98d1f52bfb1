import { once as claimlock } from "../claimlock/once.js";
import { once as handWritten } from "../hand/once-expiring.js";
import { doOnce } from "../support/work.js";

export const title = "A stale worker overwrites the result";
export const told = {
  "hand-written": "result changed from B to A",
  claimlock: "result remains B",
};
export const work = { "hand-written": doOnce(handWritten), claimlock: doOnce(claimlock) };

export async function sequence({ start }) {
  // A is paused at work, for longer than its mark lasts. B does the work, and its result is what the client is told.
  const a = start();
  const workingA = await a.at("charge");
  await a.pause();
  const b = start();
  (await b.at("charge")).go("B");
  const { value: first } = await b.at("over");

  // A goes on, to its end. Then the client asks once more.
  a.resume();
  workingA.go("A");
  await a.at("over");
  const c = start();
  const { value: later } = await c.at("over");
  return first === later ? `result remains ${first}` : `result changed from ${first} to ${later}`;
}
