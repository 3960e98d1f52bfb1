import assert from "node:assert/strict";
import { test } from "node:test";
import { ClaimlockError } from "../src/index.js";
import { Limiter } from "../src/transport/limiter.js";

const overload = new ClaimlockError("UNAVAILABLE", "", { reason: "OVERLOADED" });

// Calls start at 0 ms. Three end `gap` ms apart, and the rest are cancelled.
for (const [name, calls, results, gap, at, limit] of [
  ["halved once, then raised", 100, [overload, overload, {}], 1, 2000, 51],
  ["lifted", 100, [overload, overload, {}], 1, 3100, undefined],
  ["queue in the client", 2000, [{}, {}, {}], 400, 2000, 500],
  ["paused server", 2000, [{}, {}, {}], 600, 2000, undefined],
] as const) {
  test(`limit: ${name}`, () => {
    const limiter = new Limiter();
    for (let i = 0; i < calls; i++) limiter.start(0, true);
    for (let i = 0; i < calls; i++) limiter.finish(Math.min(i + 1, 3) * gap, 0, results[i]);
    for (let i = 0; i < (limit ?? 5000); i++) limiter.start(at, true);
    (limit === undefined ? assert.doesNotThrow : assert.throws)(() => limiter.start(at, true));
    assert.doesNotThrow(() => limiter.start(at, false));
  });
}
