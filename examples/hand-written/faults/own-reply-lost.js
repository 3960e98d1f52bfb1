import { once as claimlock } from "../claimlock/once.js";
import { once as handWritten } from "../hand/once.js";
import { doOnce } from "../support/work.js";

export const title = "The driver resends SET NX after a lost response";
export const told = { "hand-written": "never charged", claimlock: "charged once" };
export const work = {
  "hand-written": async (worker) => {
    await worker.store.ping(); // So that it is not the greeting that is lost.
    await worker.step("ready");
    await doOnce(handWritten)(worker);
  },
  claimlock: async (worker) => {
    await worker.step("ready");
    await doOnce(claimlock)(worker);
  },
};

export async function sequence({ start, relay, charges }) {
  // The store does what it is asked to, but its reply is lost with the connection. The driver connects and asks again.
  const a = start("behind the relay");
  const ready = await a.at("ready");
  const lost = relay.loseNextAnswer();
  ready.go();
  await lost;

  const reached = await a.at("charge", "over");
  if (reached.step === "charge") charges.make(reached);
  return charges.told();
}
