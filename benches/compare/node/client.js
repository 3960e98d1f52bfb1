// The workload of claim.js through the TypeScript client with pipelining. Prints claims per second.
// Build the client first: `npm ci` in clients/typescript.
//
//   node client.js CLAIMLOCK_ENDPOINT SECONDS IN_FLIGHT
import { Claimlock } from "../../../clients/typescript/dist/src/index.js";
import { printRate, requestBody } from "./measure.js";

const [endpoint, seconds, inFlight] = process.argv.slice(2);

const client = new Claimlock({ endpoint, pipeline: true });

await printRate(Number(seconds), Number(inFlight), async (key) => {
  // The server computes the fingerprint. As in claim.js, the lease is not renewed.
  const request = { case: "jsonBody", value: Buffer.from(requestBody(key)) };
  const { outcome } = await client.claim({ key, claimToken: key, request, lease: { seconds: 600n } });
  if (outcome.case !== "claimed") throw new Error(`new key ${key} was not claimed: ${outcome.case}`);
});
await client.close();
