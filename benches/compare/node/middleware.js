// Measures one Express handler with no middleware, two Redis calls, AWS Powertools on Redis, and Claimlock's middleware, unary
// and pipelined. Each app has its own process. Sends one request at a time and prints each app's p50 latency, and under "cpu"
// its mean CPU time per request, in microseconds: {"bare": 250, ..., "cpu": {"bare": 180, ...}}
// First run `npm ci` here and in clients/typescript.
//
//   [BASELINE_SOURCE=CHECKOUT [BASELINE_ENDPOINT=URL]] node middleware.js CLAIMLOCK_ENDPOINT REDIS_SOCKET_PATH SECONDS
//
// BASELINE_SOURCE adds the app "baseline" with the client of another checkout, such as target/released/fe242b28/source, and
// builds that client if necessary. It calls BASELINE_ENDPOINT, which defaults to CLAIMLOCK_ENDPOINT.
import assert from "node:assert/strict";
import { execSync, fork } from "node:child_process";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { existsSync } from "node:fs";
import http from "node:http";
import { pathToFileURL } from "node:url";
import { requestBody } from "./measure.js";

/** The apps take turns of this many requests, so that a change in the machine's load affects all of them. */
const TURN = 50;
/** Per app. With fewer, V8 is still optimising the code that runs once per request. */
const WARM_UP_REQUESTS = 4000;

const [endpoint, redisPath, seconds] = process.argv.slice(2);
const { BASELINE_SOURCE, BASELINE_ENDPOINT } = process.env;
const agent = new http.Agent({ keepAlive: true, maxSockets: 1 });

function buildBaseline() {
  const cwd = `${BASELINE_SOURCE}/clients/typescript`;
  assert(existsSync(cwd), `BASELINE_SOURCE is not a Claimlock checkout: ${cwd} does not exist`);
  if (!existsSync(`${cwd}/dist/src/express.js`)) {
    execSync("npm ci --ignore-scripts --no-audit --no-fund && npm run build", { cwd, stdio: ["ignore", 2, 2] });
  }
  return pathToFileURL(`${cwd}/dist/src`);
}

/** @param {string} name */
async function start(name, dist = new URL("../../../clients/typescript/dist/src", import.meta.url), server = endpoint) {
  const child = fork(new URL("express-app.js", import.meta.url), [name, redisPath, dist.href, server]);
  child.on("exit", (code) => assert.equal(code, 0, `the ${name} app failed`));
  const [port] = await once(child, "message");
  return { name, child, port, latencies: [] };
}

/**
 * @param {number} port
 * @param {string} key
 * @returns {Promise<{ status: number, body: string, isReplay: boolean }>}
 */
function post(port, key) {
  const headers = { "Content-Type": "application/json", "Idempotency-Key": key };
  return new Promise((resolve, reject) => {
    const request = http.request(
      { host: "127.0.0.1", port, method: "POST", path: "/charges", headers, agent },
      (res) => {
        let body = "";
        res.on("data", (chunk) => (body += chunk)).on("error", reject);
        res.on("end", () => resolve({ status: res.statusCode, body, isReplay: "idempotency-replayed" in res.headers }));
      },
    );
    request.on("error", reject).end(requestBody(key));
  });
}

async function round() {
  for (const { port, latencies } of apps) {
    for (let sent = 0; sent < TURN; sent++) {
      const key = randomUUID();
      const began = performance.now();
      const response = await post(port, key);
      latencies.push(performance.now() - began);
      assert.deepEqual(response, { status: 201, body: JSON.stringify({ charged: key }), isReplay: false });
    }
  }
}

/** The CPU time of all the app's threads so far, in microseconds. */
async function cpuTime({ child }) {
  child.send("cpu");
  const [{ user, system }] = await once(child, "message");
  return user + system;
}

const apps = await Promise.all(["bare", "redis", "powertools", "claimlock", "pipelined"].map((name) => start(name)));
if (BASELINE_SOURCE) apps.push(await start("baseline", buildBaseline(), BASELINE_ENDPOINT || endpoint));

for (const { name, port } of apps.slice(1)) {
  const key = randomUUID();
  await post(port, key);
  const { status, isReplay } = await post(port, key);
  assert(["redis", "powertools"].includes(name) ? status === 409 : isReplay, `the ${name} app missed a duplicate`);
}

while (apps[0].latencies.length < WARM_UP_REQUESTS) await round();
for (const app of apps) app.latencies = [];
const before = await Promise.all(apps.map(cpuTime));
const until = performance.now() + Number(seconds) * 1000;
do await round();
while (performance.now() < until);
const after = await Promise.all(apps.map(cpuTime));

const p50 = (/** @type {number[]} */ latencies) =>
  Math.round(latencies.sort((a, b) => a - b)[latencies.length >> 1] * 1000);
const byApp = (figure) => Object.fromEntries(apps.map(({ name, latencies }, at) => [name, figure(latencies, at)]));
console.log(
  JSON.stringify({ ...byApp(p50), cpu: byApp(({ length }, at) => Math.round((after[at] - before[at]) / length)) }),
);
agent.destroy();
for (const { child } of apps) child.disconnect();
