import { post } from "../support/service.js";

export const title = "A retry arrives during the first request";
export const told = { "hand-written": "charged twice", claimlock: "charged once" };
export { work } from "../support/service.js";

export async function sequence({ start, charges, key }) {
  const service = start();
  const { value: port } = await service.at("listens");
  const first = post(port, "/charges", { key });
  const working = await service.at("charge");

  // The first is at the bank. The retry is refused, or gets there as well.
  const retry = post(port, "/charges", { key });
  const also = await Promise.race([service.at("charge"), retry.then(() => undefined)]);
  charges.make(working);
  if (also) charges.make(also);
  await Promise.all([first, retry]);
  return charges.told();
}
