// Claims keys directly in Redis: hashes the request and calls a minimal script. Prints claims per second.
//
//   node claim.js REDIS_SOCKET_PATH SECONDS IN_FLIGHT
import { createHash } from "node:crypto";
import { Redis } from "ioredis";
import { printRate, requestBody } from "./measure.js";

const [path, seconds, inFlight] = process.argv.slice(2);

// The shortest script that detects mismatched and in-flight requests.
const CLAIM = `
local seen = redis.call('HMGET', KEYS[1], 'fingerprint', 'response')
if seen[1] then
  if seen[1] ~= ARGV[1] then return 'mismatch' end
  return seen[2] or 'in flight'
end
redis.call('HSET', KEYS[1], 'fingerprint', ARGV[1], 'token', ARGV[2])
redis.call('PEXPIRE', KEYS[1], ARGV[3])
return 'claimed'`;

// `enableAutoPipelining` makes it slower.
const redis = new Redis({ path });
redis.defineCommand("claim", { lua: CLAIM, numberOfKeys: 1 });

await printRate(Number(seconds), Number(inFlight), async (key) => {
  const fingerprint = createHash("sha256").update(requestBody(key)).digest();
  const outcome = await redis.claim(`idempotency:${key}`, fingerprint, key, 600_000);
  if (outcome !== "claimed") throw new Error(`new key ${key} was not claimed: ${outcome}`);
});
redis.disconnect();
