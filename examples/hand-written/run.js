/**
 * Runs the usual hand-written Redis code into its faults, one by one, and the same sequence of events with Claimlock.
 *
 *   node hand-written/run.js            all of them; exit code 1 where one does not come out as it is told in docs/guides/migrate-from-redis-code.md
 *   node hand-written/run.js watchdog   those with this in their names
 *
 * It starts a redis-server of its own, and asks the Claimlock at CLAIMLOCK_ENDPOINT (http://127.0.0.1:7420 unless set).
 */
import { randomUUID } from "node:crypto";
import { FAULTS, fault, SIDES } from "./faults/index.js";
import { startRedis } from "./support/redis.js";
import { grpcAnswer, Relay, redisAnswer } from "./support/relay.js";
import { Worker } from "./support/worker.js";

const AT_ONCE = 3;

const endpoint = process.env.CLAIMLOCK_ENDPOINT ?? "http://127.0.0.1:7420";

/** What was charged, in the end, whoever did it. */
class Charges {
  #made = 0;

  /** Lets a worker that stands before the charge make it. */
  make(step) {
    this.#made += 1;
    step.go();
  }

  told() {
    return ["never charged", "charged once", "charged twice"][this.#made];
  }
}

/** Has one side's workers go through a fault's sequence of events. */
async function comesTo({ name, url, sequence }, side, redis) {
  const { hostname, port } = new URL(endpoint);
  const isRedis = side === "hand-written";
  const target = isRedis ? { path: redis.socket } : { host: hostname, port };
  const relay = await Relay.start(target, isRedis ? redisAnswer : grpcAnswer);
  const direct = isRedis ? redis.socket : endpoint;
  const relayed = isRedis ? `redis://127.0.0.1:${relay.port}` : `http://127.0.0.1:${relay.port}`;

  const key = `${name}-${randomUUID()}`;
  const workers = [];
  const start = (role = "") => {
    const store = role === "behind the relay" ? relayed : direct;
    const worker = new Worker({ fault: url, side, store, role, key });
    workers.push(worker);
    return worker;
  };
  try {
    return await sequence({ start, relay, key, charges: new Charges() });
  } catch (error) {
    return `failed: ${error.message}`;
  } finally {
    await Promise.all(workers.map((worker) => worker.kill()));
    relay.stop();
  }
}

/** The lines to print of a fault, and how many of its sides did not come out as told. */
async function shown(name, redis) {
  const { title, told, ...rest } = await fault(name);
  const came = await Promise.all(SIDES.map((side) => comesTo(rest, side, redis)));
  const isWrong = (side, at) => came[at] !== told[side];
  const lines = SIDES.map(
    (side, at) => `  ${side}: ${came[at]}${isWrong(side, at) ? ` (expected: ${told[side]})` : ""}`,
  );
  return { lines: [title, ...lines], wrong: SIDES.filter(isWrong).length };
}

const wanted = process.argv[2] ?? "";
const names = FAULTS.filter((name) => name.includes(wanted));
const redis = await startRedis();
let wrong = names.length === 0 ? 1 : 0;
try {
  // Most of the time they wait for leases to end, and so can run side by side.
  const running = [];
  for (const [at, name] of names.entries()) {
    running.push((running[at - AT_ONCE] ?? Promise.resolve()).then(() => shown(name, redis)));
  }
  for (const run of running) {
    const { lines, wrong: more } = await run;
    console.log(lines.join("\n"));
    wrong += more;
  }
} finally {
  await redis.stop();
}
console.log(`scenarios: ${names.length}, unexpected outcomes: ${wrong}`);
process.exitCode = wrong === 0 ? 0 : 1;
