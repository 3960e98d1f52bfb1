import { post } from "../support/service.js";

export const title = "Two users send the same key";
export const told = {
  "hand-written": "user-2 received user-1's charge",
  claimlock: "separate charges",
};
export { work } from "../support/service.js";

export async function sequence({ start, key }) {
  const service = start();
  const { value: port } = await service.at("listens");
  const first = post(port, "/charges", { key, user: "user-1" });
  (await service.at("charge")).go();
  await first;

  // Another user, whose app counts its keys from 1 as well.
  const other = post(port, "/charges", { key, user: "user-2" });
  const working = await Promise.race([service.at("charge"), other.then(() => undefined)]);
  working?.go();
  const { user } = JSON.parse((await other).text);
  return user === "user-2" ? "separate charges" : `user-2 received ${user}'s charge`;
}
