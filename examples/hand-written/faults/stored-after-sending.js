import { setTimeout as pause } from "node:timers/promises";
import { post } from "../support/service.js";

export const title = "The process crashes between sending and storing";
export const told = { "hand-written": "charged twice", claimlock: "charged once" };
export { work } from "../support/service.js";

export async function sequence({ start, relay, charges, key }) {
  const service = start("behind the relay");
  const { value: port } = await service.at("listens");
  const first = post(port, "/charges", { key });
  const working = await service.at("charge");

  // The store is away for four seconds. As soon as the client has its answer, the service is killed.
  relay.cut();
  charges.make(working);
  const killed = first.then(() => service.kill());
  await Promise.race([killed, pause(4000)]);
  relay.open();
  await killed;

  // It starts again, and another copy of the request comes, which the network had kept.
  const next = start("behind the relay");
  const { value: nextPort } = await next.at("listens");
  const again = post(nextPort, "/charges", { key });
  const also = await Promise.race([next.at("charge"), again.then(() => undefined)]);
  if (also) charges.make(also);
  await again;
  return charges.told();
}
