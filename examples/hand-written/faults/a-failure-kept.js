import { post } from "../support/service.js";

export const title = "A transient error is stored";
export const told = {
  "hand-written": "error replayed",
  claimlock: "charged on retry",
};
export { work } from "../support/service.js";

export async function sequence({ start, charges, key }) {
  const service = start();
  const { value: port } = await service.at("listens");
  const first = post(port, "/charges", { key });
  (await service.at("charge")).go("down");
  await first;

  // The bank is up again, and the client retries.
  const retry = post(port, "/charges", { key });
  const working = await Promise.race([service.at("charge"), retry.then(() => undefined)]);
  if (working) charges.make(working);
  const { text } = await retry;
  return text.includes("down") ? "error replayed" : "charged on retry";
}
