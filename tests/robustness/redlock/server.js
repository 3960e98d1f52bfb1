// Exposes node-redlock over HTTP, so that the lab can run it in place of a Claimlock server. It takes the same flags.
// POST / performs one operation; see sendToRedlock in ../redlock_test.go.
import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import { parseArgs } from "node:util";
import { Redis } from "ioredis";
import Redlock from "redlock";

const RETRY_DELAY_MS = 20;

const { values: flags } = parseArgs({
  options: {
    "http-addr": { type: "string" },
    "lock-quorum-url": { type: "string", multiple: true },
    "lock-quorum-max-lease": { type: "string" }, // unused
    "redis-url": { type: "string" }, // unused
  },
});

// node-redlock waits for every member, so with ioredis's defaults one unresponsive member would block all locks.
const failFast = {
  commandTimeout: 50,
  enableOfflineQueue: false,
  autoResendUnfulfilledCommands: false,
  retryStrategy: () => 50,
};
const members = flags["lock-quorum-url"].map((url) => new Redis(url, failFast).on("error", () => {}));
const redlock = new Redlock(members, { retryCount: 0, retryDelay: RETRY_DELAY_MS, retryJitter: RETRY_DELAY_MS / 2 });
const locks = new Map(); // by token

async function perform({ action, resource, token, leaseMs, waitMs }) {
  const start = Date.now();
  if (action === "acquire") {
    const retryCount = Math.floor(waitMs / RETRY_DELAY_MS);
    locks.set(token, { lock: await redlock.lockWithOptions(resource, leaseMs, { retryCount }), leaseMs });
  }
  const held = locks.get(token);
  if (!held) return { outcome: "lost" }; // Another process acquired it.
  if (action === "renew") await held.lock.extend(held.leaseMs);
  if (action === "release") {
    locks.delete(token);
    await held.lock.unlock();
  }
  // Date.now() rounds down, so the remaining time could otherwise be 1 ms too long.
  return { outcome: "ok", validMs: held.lock.expiration - start - 1 };
}

async function voting(member) {
  const reachable = await member.ping().then(
    () => 1,
    () => 0,
  );
  return `member_voting{member="${member.options.host}:${member.options.port}"} ${reachable}\n`;
}

const [host, port] = flags["http-addr"].split(":");
createServer(async (request, response) => {
  if (request.method === "GET") return response.end((await Promise.all(members.map(voting))).join(""));
  const operation = await json(request).catch(() => null);
  if (!operation) return response.destroy(); // The client cancelled the request.
  const result = await perform(operation).catch((error) => {
    if (error.name !== "LockError") throw error;
    return { outcome: operation.action === "acquire" ? "held" : "lost" };
  });
  response.end(JSON.stringify(result));
}).listen(Number(port), host);
