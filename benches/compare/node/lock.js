// Callers contend for one node-redlock lock with its default settings: up to ten retries, 200 ms apart, so the lock mostly
// returns to the caller that released it. Prints acquisitions per second.
//
//   node lock.js REDIS_SOCKET_PATH SECONDS CALLERS
import { Redlock } from "@sesamecare-oss/redlock";
import { Redis } from "ioredis";
import { printRate } from "./measure.js";

const [path, seconds, callers] = process.argv.slice(2);

const redis = new Redis({ path });
const redlock = new Redlock([redis]);

await printRate(Number(seconds), Number(callers), async () => {
  let lock;
  try {
    lock = await redlock.acquire(["bench"], 10_000);
  } catch (error) {
    if (error.name === "ExecutionError") return false; // Out of retries.
    throw error;
  }
  await lock.release();
});
redis.disconnect();
