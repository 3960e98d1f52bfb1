// Measures one Express handler with no middleware, a two-call Redis middleware and Claimlock's, unary and pipelined.
// Each app has its own process. Sends one request at a time and prints each app's p50 latency in microseconds, as JSON.
// Build the client first: `npm ci` in clients/typescript.
//
//   node middleware.js CLAIMLOCK_ENDPOINT REDIS_SOCKET_PATH SECONDS
import assert from 'node:assert/strict';
import { fork } from 'node:child_process';
import { randomUUID } from 'node:crypto';
import { once } from 'node:events';
import http from 'node:http';
import { requestBody } from './measure.js';

/** The apps take turns of this many requests, so that a change in the machine's load affects all of them. */
const TURN = 50;
/** Per app. With fewer, V8 is still optimising the code that runs once per request. */
const WARM_UP_REQUESTS = 4000;

const [endpoint, redisPath, seconds] = process.argv.slice(2);
const agent = new http.Agent({ keepAlive: true, maxSockets: 1 });

/** @param {string} name */
async function start(name) {
  const env = { ...process.env, CLAIMLOCK_ENDPOINT: endpoint };
  const child = fork(new URL('express-app.js', import.meta.url), [name, redisPath], { env });
  child.on('exit', (code) => assert.equal(code, 0, `the ${name} app failed`));
  const [port] = await once(child, 'message');
  return { name, child, port, latencies: [] };
}

/**
 * @param {number} port
 * @param {string} key
 * @returns {Promise<{ status: number, body: string, isReplay: boolean }>}
 */
function post(port, key) {
  const headers = { 'Content-Type': 'application/json', 'Idempotency-Key': key };
  return new Promise((resolve, reject) => {
    const request = http.request({ host: '127.0.0.1', port, method: 'POST', path: '/charges', headers, agent }, (res) => {
      let body = '';
      res.on('data', (chunk) => (body += chunk)).on('error', reject);
      res.on('end', () => resolve({ status: res.statusCode, body, isReplay: 'idempotency-replayed' in res.headers }));
    });
    request.on('error', reject).end(requestBody(key));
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

const apps = await Promise.all(['bare', 'redis', 'claimlock', 'pipelined'].map(start));
const [, redis, claimlock] = apps;

// Check that both middlewares detect a duplicate.
const key = randomUUID();
await Promise.all([post(redis.port, key), post(claimlock.port, key)]);
assert.equal((await post(redis.port, key)).status, 409);
assert.equal((await post(claimlock.port, key)).isReplay, true);

while (claimlock.latencies.length < WARM_UP_REQUESTS) await round();
for (const app of apps) app.latencies = [];
const until = performance.now() + Number(seconds) * 1000;
do await round();
while (performance.now() < until);

const p50 = (/** @type {number[]} */ latencies) => Math.round(latencies.sort((a, b) => a - b)[latencies.length >> 1] * 1000);
console.log(JSON.stringify(Object.fromEntries(apps.map(({ name, latencies }) => [name, p50(latencies)]))));
agent.destroy();
for (const { child } of apps) child.disconnect();
