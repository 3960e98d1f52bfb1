import { post } from "../support/service.js";

export const title = "The handler responds without res.json";
export const told = { "hand-written": "charged twice", claimlock: "charged once" };
export { work } from "../support/service.js";

export async function sequence({ start, charges, key }) {
  const service = start();
  const { value: port } = await service.at("listens");

  // This handler answers 204 by res.end().
  const first = post(port, "/refunds", { key });
  charges.make(await service.at("charge"));
  await first;

  const retry = post(port, "/refunds", { key });
  const also = await Promise.race([service.at("charge"), retry.then(() => undefined)]);
  if (also) charges.make(also);
  await retry;
  return charges.told();
}
