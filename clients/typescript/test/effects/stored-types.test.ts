/** Stored values meet changed code. resumable.test.ts has the changes that a strict function refuses. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { transaction } from "../../conformance/transaction.js";
import { Resumable, type ResumableSteps } from "../../src/effects.js";
import { CallPending } from "../../src/index.js";
import { rehearse } from "../../src/testing.js";
import { unique } from "../support.js";
import { world } from "../web/support.js";
import { claimed, makeDue, never, postgres, timesOut } from "./support.js";

const { pool } = await postgres();
const w = world();
type Cart = { cents?: number; amountCents?: number; note?: string };
type Work = (steps: ResumableSteps) => unknown;

const cart = { cents: 4200, note: "tea" };
const renames = ({ amountCents = 0, note }: Cart): Cart => ({ amountCents, note });
const drops = ({ cents }: Cart): Cart => ({ cents });
const order = (steps: Pick<ResumableSteps, "once">, work: () => Cart, parseStored?: (stored: Cart) => Cart) =>
  transaction(pool, (tx) => steps.once(tx, "order", work, { parseStored }));
const charge = (steps: Pick<ResumableSteps, "callOnce">, run: () => Cart, parseStored?: (stored: Cart) => Cart) =>
  steps.callOnce<Cart>(pool, "charge", { run, recover: () => run(), parseStored });

const unparsed: [string, unknown, Work, RegExp][] = [
  ["the input", cart, (steps) => order(steps, never), /input.*\(\{ cents, note \}\) => \(\{ cents, note \}\)/],
  ["the input of a call", cart, (steps) => charge(steps, never, drops), /^parseStored: the input/],
  ["a first call", null, (steps) => charge(steps, never), /^parseStored: the result of step "charge"/],
  ["a first write", null, (steps) => order(steps, () => cart), /^parseStored: the result of step "order"/],
];
for (const [subject, input, work, message] of unparsed) {
  test(`a function asks for the parseStored of ${subject} before any effect`, async () => {
    await using claim = await claimed(w.client);
    const checkout = new Resumable<unknown, unknown>(unique("f"), work);
    await assert.rejects(checkout.run(claim, pool, input), { kind: "INVALID", message });
    await assert.rejects(rehearse(new Resumable<unknown, unknown>("f", work), input), { message });
    const effects = "SELECT FROM claimlock_effects WHERE key = $1 AND NOT unsent";
    assert.equal((await pool.query(effects, [claim.key])).rowCount, 0);
  });
}

test("a function never asks after an effect, but a rehearsal does", async () => {
  const work: Work = (steps) => charge(steps, () => ({ cents: 1 }), drops).then(() => order(steps, () => cart));
  const checkout = new Resumable<null, unknown>(unique("f"), work);
  await using claim = await claimed(w.client);
  assert.deepEqual(await checkout.run(claim, pool, null), cart);
  await assert.rejects(rehearse(checkout, null), { message: /^parseStored: the result of step "order"/ });
});

for (const [change, parseStored, finishes] of [
  ["no parseStored", undefined, true],
  ["an unread member", drops, true],
  ["a renamed member", renames, false],
] as const) {
  for (const by of ["resumer", "retry"]) {
    test(`a ${by} continues a function that was not strict when it began, with ${change}`, async () => {
      const name = unique("f");
      const claim = await claimed(w.client);
      const old = new Resumable<Cart, unknown>(name, (steps) => charge(steps, () => cart).then(timesOut.run), {
        strict: false,
      });
      await assert.rejects(old.run(claim, pool, cart), CallPending);
      await claim.abandon("unknown");
      // Version 0.7.0 did not store it.
      await pool.query("UPDATE claimlock_resumables SET step = step - 'is_strict' WHERE name = $1", [name]);
      const work: Work = (steps) => charge(steps, never, parseStored).then(() => order(steps, () => cart));
      const checkout = new Resumable<Cart, unknown>(name, work, { parseStored });
      if (by === "resumer") {
        await makeDue(pool, claim.key);
        assert.equal((await checkout.resume(pool)).finished, Number(finishes));
      } else {
        await using retry = await claimed(w.client, claim.key);
        const running = checkout.run(retry, pool, cart);
        await (finishes ? running : assert.rejects(running, CallPending));
      }
    });
  }
}

test("a retry refuses a removed member of a function that was strict when it began", async () => {
  const name = unique("f");
  const work: Work = (steps) => charge(steps, () => ({ cents: 1 }), drops).then(timesOut.run);
  const claim = await claimed(w.client);
  const old = new Resumable<Cart, unknown>(name, work, { parseStored: (stored: Cart) => stored });
  await assert.rejects(old.run(claim, pool, cart), CallPending);
  await claim.abandon("unknown");
  await using retry = await claimed(w.client, claim.key);
  const running = new Resumable<Cart, unknown>(name, work, { parseStored: drops }).run(retry, pool, cart);
  await assert.rejects(running, ({ cause }: Error) => /member "note"/.test(String(cause)));
});

for (const [kind, step] of Object.entries({ once: order, callOnce: charge })) {
  for (const [change, parseStored, expected] of [
    ["a renamed member", renames, undefined],
    ["a removed member", drops, { cents: 4200 }],
    [
      "a new member",
      (stored: Cart) => ({ ...stored, amountCents: stored.amountCents ?? 1 }),
      { ...cart, amountCents: 1 },
    ],
    [
      "a former name that is read",
      (stored: Cart) => renames({ amountCents: stored.cents, ...stored }),
      { amountCents: 4200, note: "tea" },
    ],
  ] as const) {
    test(`a bare ${kind} with ${change}`, async () => {
      const first = await claimed(w.client);
      await step(first, () => cart, parseStored);
      await first.abandon("unknown");
      for (const _ of ["retry", "next retry"]) {
        await using retry = await claimed(w.client, first.key);
        const result = await step(retry, never, parseStored).catch((error) =>
          assert.match(error.message, /lacks "amountCents"/),
        );
        assert.deepEqual(result, expected);
      }
    });
  }
}
