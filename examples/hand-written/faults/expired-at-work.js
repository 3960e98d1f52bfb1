import { once as claimlock } from "../claimlock/once.js";
import { once as handWritten } from "../hand/once-expiring.js";
import { doOnce } from "../support/work.js";

export const title = "The marker expires during the work";
export const told = { "hand-written": "charged twice", claimlock: "charged once" };
export const work = { "hand-written": doOnce(handWritten), claimlock: doOnce(claimlock) };

export async function sequence({ start, charges }) {
  // A is at work, and that takes longer than its mark lasts. B tries all the while.
  const a = start();
  const working = await a.at("charge");
  const b = start();
  const reached = await b.at("charge", "over");
  charges.make(working);
  if (reached.step === "charge") charges.make(reached);
  await a.at("over");
  return charges.told();
}
