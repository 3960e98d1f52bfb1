import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { Claimlock, LeaseLost } from "../src/index.js";
import type { TestServer } from "../src/testing.js";
import { stall, service as start } from "./support.js";

let service: TestServer;
let client: Claimlock;

before(async () => {
  service = await start();
  client = new Claimlock({ endpoint: service.endpoint });
});

after(async () => {
  await client?.close({ timeout: 2_000 });
  await service?.stop();
});

test("a saved signal aborts after a stall", async () => {
  await using lock = await client.lock("held-up", { lease: 1_500 });
  const { signal } = lock;
  const heard: unknown[] = [];
  signal.addEventListener("abort", () => heard.push(signal.reason));
  assert.equal(signal.aborted, false);
  stall(1_600);
  assert.equal(signal.aborted, true);
  assert.ok(signal.reason instanceof LeaseLost);
  assert.throws(() => signal.throwIfAborted(), LeaseLost);
  assert.equal(heard.length, 1);
  assert.equal(AbortSignal.any([signal]).aborted, true);
  lock.leave();
});

test("throwIfAborted throws after a stall", async () => {
  const lock = await client.lock("held-up-and-thrown", { lease: 1_500 });
  const { signal } = lock;
  signal.throwIfAborted();
  stall(1_600);
  assert.throws(() => signal.throwIfAborted(), LeaseLost);
  lock.leave();
});
