import assert from "node:assert/strict";
import { test } from "node:test";
import { type Database, NOT_FOUND, Resumable, type ResumableSteps } from "../../src/effects.js";
import { NoEffect } from "../../src/index.js";
import { type RehearsalOptions, rehearse } from "../../src/testing.js";
import { recipe } from "./recipes.js";

await recipe("checkout.test");

type Work = (steps: ResumableSteps) => unknown;
const db = {} as Database;
const big = "x".repeat(65_535);
const play = (work: Work, options?: RehearsalOptions) => rehearse(new Resumable("f", work), null, options);
const write = (steps: ResumableSteps, name: string, work = (): unknown => 1) => steps.once(db, name, work);
const call = (steps: ResumableSteps, name: string, run = (): unknown => 1, recover = (): unknown => 1) =>
  steps.callOnce(db, name, { run, recover, parseStored: (stored) => stored });

for (const [interrupt, expected] of [
  [true, "start start charge start find start order stock start mail start inbox end start end"],
  [false, "start charge order stock mail end"],
] as const) {
  test(`the effects with interrupt: ${interrupt}`, async () => {
    const log: string[] = [];
    const logs = (effect: string) => () => log.push(effect);
    const work: Work = async (steps) => {
      log.push("start");
      await call(steps, "charge", logs("charge"), logs("find")).catch((cause) => Promise.reject(Error("", { cause })));
      await steps.once(db, "order", (tx) => log.push(tx === db ? "order" : "another handle"));
      await write(steps, "stock", logs("stock"));
      await call(steps, "mail", logs("mail"), logs("inbox"));
      log.push("end");
      return [steps.key, steps.scope, new Date(0)];
    };
    assert.deepEqual(await play(work, { interrupt, key: "k", scope: "s" }), {
      result: ["k", "s", "1970-01-01T00:00:00.000Z"],
      steps: ["charge", "order", "stock", "mail"],
      resumerCalls: ["mail"],
    });
    assert.equal(log.join(" "), expected);
  });
}

for (const option of ["resendWithin", "rerunAfter"]) {
  test(`${option}: rehearse resends a later call that is not found, but not the first`, async () => {
    const sent: string[] = [];
    const mail: Work = (steps) =>
      steps.callOnce(db, "mail", {
        run: (it) => sent.push(it),
        recover: () => NOT_FOUND,
        parseStored: Number,
        [option]: 60_000,
      });
    await play((steps) => write(steps, "order").then(() => mail(steps)));
    assert.deepEqual(sent, [sent[0], sent[0]]);
    await assert.rejects(play(mail), { message: /did not find/ });
  });
}

let count = 0;
const same = () => 1;
const forever = (step: () => Promise<unknown>): unknown => step().catch(() => forever(step));
const mistakes: [string, Work, RegExp][] = [
  ["a name that varies", (s) => write(s, `order ${count++}`), /steps vary.*"order 0".*"order 1"/],
  ["a step that is dropped", (s) => count++ > 0 || write(s, "a"), /steps vary.*"a".*returned/],
  ["a step that is added", (s) => count++ > 0 && write(s, "a"), /steps vary.*returned.*"a"/],
  ["a name used twice", (s) => write(s, "a").then(() => write(s, "a")), /"a" is used twice/],
  ["an unsupported result", (s) => call(s, "a", () => new WeakMap()), /"a" cannot be stored.*WeakMap/],
  ["a large step result", (s) => write(s, "a", () => big), /"a" cannot be stored.*64 KiB/],
  ["a large result", () => big, /"f" cannot be stored/],
  ["a recover that finds nothing", (s) => call(s, "a", same, () => NOT_FOUND), /did not find/],
  ["an empty resend window", (s) => s.callOnce(db, "a", { run: same, recover: () => 1, resendWithin: 0 }), /365 days/],
  ["run as recover", (s) => call(s, "a", same, same), /same function as run/],
  ["an error swallowed at the end", (s) => call(s, "a").catch(same), /"a" was swallowed/],
  ["an error swallowed before a step", (s) => call(s, "a").catch(() => write(s, "b")), /"a" was swallowed/],
  ["parallel steps", (s) => Promise.all([call(s, "a"), call(s, "b")]), /in turn/],
  ["a step that is not awaited", (s) => void write(s, "a", () => new Promise(same)).catch(same), /await it/],
  ["an endless retry", (s) => forever(() => call(s, "a")), /used twice/],
  ["another error", (s) => write(s, "a", () => assert.fail("no stock")), /no stock/],
];
for (const [name, work, message] of mistakes) {
  test(`rehearse reports ${name}`, () => {
    count = 0;
    return assert.rejects(play(work), { message });
  });
}

test("rehearse reports a name with the time, however fast the function is", async () => {
  const work: Work = (s) => write(s, `order ${Date.now()}`);
  for (let round = 0; round < 50; round++) {
    await assert.rejects(play(work), { message: /steps vary/ });
  }
});

test("rehearse refuses an input that cannot be stored", async () => {
  for (const input of [big, undefined, { id: 1n }, new WeakMap()]) {
    await assert.rejects(rehearse(new Resumable("f", same), input), { kind: "INVALID", message: /input/ });
  }
});

test("a failed once and an unsent call may be retried", async (t) => {
  const failsOnce = (error: Error) => t.mock.fn(same, () => assert.fail(error), { times: 1 });
  const [send, order] = [failsOnce(new NoEffect("")), failsOnce(new Error("deadlock"))];
  const work: Work = async (steps) => {
    await forever(() => call(steps, "charge", send));
    await forever(() => write(steps, "order", order));
  };
  await play(work, { interrupt: false });
  assert.deepEqual([send.mock.callCount(), order.mock.callCount()], [2, 2]);
});
