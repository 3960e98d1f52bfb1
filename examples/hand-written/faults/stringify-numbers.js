import { post } from "../support/service.js";

export const title = "JSON.parse rounds two account numbers to one";
export const told = {
  "hand-written": "wrong response replayed",
  claimlock: "rejected (422)",
};
export { work } from "../support/service.js";

export async function sequence({ start, key }) {
  const service = start();
  const { value: port } = await service.at("listens");
  const first = post(port, "/charges", { key, body: '{"amount":1,"account":9007199254740992}' });
  (await service.at("charge")).go();
  await first;

  // Another account, whose number is beyond what a JavaScript number can tell apart.
  const other = post(port, "/charges", { key, body: '{"amount":1,"account":9007199254740993}' });
  const working = await Promise.race([service.at("charge"), other.then(() => undefined)]);
  working?.go();
  const { status } = await other;
  return status === 422 ? "rejected (422)" : "wrong response replayed";
}
