import { once as claimlock } from "../claimlock/once.js";
import { once as handWritten } from "../hand/once.js";
import { doOnce } from "../support/work.js";

export const title = "A crash leaves a marker that never expires";
export const told = { "hand-written": "never charged", claimlock: "charged once" };
export const work = { "hand-written": doOnce(handWritten), claimlock: doOnce(claimlock) };

export async function sequence({ start, charges }) {
  // A dies when it has begun, before it charged.
  const a = start();
  await a.at("charge");
  await a.kill();

  // B tries for as long as two leases take.
  const b = start();
  const reached = await b.at("charge", "over");
  if (reached.step === "charge") charges.make(reached);
  return charges.told();
}
