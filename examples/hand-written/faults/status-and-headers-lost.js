import { post } from "../support/service.js";

export const title = "A replay loses the status and headers";
export const told = {
  "hand-written": "201 with Location, then 200 without",
  claimlock: "201 with Location, both times",
};
export { work } from "../support/service.js";

export async function sequence({ start, key }) {
  const service = start();
  const { value: port } = await service.at("listens");
  const first = post(port, "/charges", { key });
  (await service.at("charge")).go();
  const answers = [await first, await post(port, "/charges", { key })];

  const [one, two] = answers.map(({ status, location }) => `${status} ${location ? "with Location" : "without"}`);
  return one === two ? `${one}, both times` : `${one}, then ${two}`;
}
