import { post } from "../support/service.js";

export const title = "A retry reorders its JSON fields";
export const told = {
  "hand-written": "rejected (422)",
  claimlock: "replayed",
};
export { work } from "../support/service.js";

export async function sequence({ start, key }) {
  const service = start();
  const { value: port } = await service.at("listens");
  const first = post(port, "/charges", { key, body: '{"amount":4200,"currency":"EUR"}' });
  (await service.at("charge")).go();
  await first;

  // The same again, from a client that builds its JSON from a map without order.
  const retry = await post(port, "/charges", { key, body: '{"currency": "EUR", "amount": 4200}' });
  return retry.status === 422 ? "rejected (422)" : "replayed";
}
