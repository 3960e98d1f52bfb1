// What is specific to this client. tests/system/effects has the protocol, and support.ts the drivers.
import assert from "node:assert/strict";
import { test } from "node:test";
import pg from "pg";
import { transaction } from "../../conformance/transaction.js";
import { type Database, NOT_FOUND, Resumable, type ResumableSteps, Resumer } from "../../src/effects.js";
import { CallPending, Uncertain } from "../../src/index.js";
import { unique } from "../support.js";
import { adapters, type Handler } from "../web/adapters.js";
import { kindOf, listen, world } from "../web/support.js";
import { claimed, executor, makeDue, never, postgres, timesOut } from "./support.js";

const { url, pool } = await postgres();
const w = world();
const define = (work: (steps: ResumableSteps) => unknown) => new Resumable<unknown, unknown>(unique("f"), work);
const pays = { run: () => "paid", recover: () => NOT_FOUND, parseStored: String };
const isRecovered = { ...timesOut, recover: () => "paid" };

async function leavePending(resumable: Resumable<unknown, unknown>): Promise<void> {
  await using claim = await claimed(w.client);
  await assert.rejects(resumable.run(claim, pool, null), CallPending);
  await makeDue(pool, claim.key);
}

for (const [name, adapter] of Object.entries(adapters)) {
  test(`${name}: a caught failure is not stored, and a run uses the claim`, async (t) => {
    const checkout = define((steps) => steps.callOnce<string>(pool, "charge", isRecovered));
    // A 401 is stored only if the claim was used.
    const handler = t.mock.fn<Handler>(async (claim) =>
      Response.json(await checkout.run(claim, pool, null).catch(String), { status: 401 }),
    );
    const onStoreError = t.mock.fn();
    const options = { client: w.client, shared: true, onLeaseOver: "takeOver", onStoreError } as const;
    const post = await listen(t, await adapter(handler, options));
    assert.deepEqual(
      [kindOf(await post()), (await post()).text, (await post()).text],
      ["in-flight", '"paid"', '"paid"'],
    );
    assert.deepEqual([handler.mock.callCount(), onStoreError.mock.callCount()], [2, 1]);
  });
}

const order = (steps: ResumableSteps, tx: Database) => steps.once(tx, "order", () => 1);
const mistakes: [string, (steps: ResumableSteps, outer: pg.PoolClient) => unknown, RegExp][] = [
  [
    "a caught SQL error",
    (s) => transaction(pool, (tx) => order(s, tx).then(() => tx.query("?").catch(String))),
    /not committed/,
  ],
  ["a transaction around run", order, /not committed/],
  ["parallel steps", (s) => Promise.allSettled([s.callOnce(pool, "a", pays), s.callOnce(pool, "b", pays)]), /in turn/],
];
for (const [name, mistake, message] of mistakes) {
  test(`${name} leaves a function pending`, async () => {
    const request = { key: unique("key"), onLeaseOver: "markUncertain" } as const;
    const running = w.client.idempotent(request, (claim) =>
      transaction(pool, (outer) =>
        define((steps) => steps.callOnce(pool, "charge", pays).then(() => mistake(steps, outer))).run(
          claim,
          pool,
          null,
        ),
      ),
    );
    await assert.rejects(running, (error) => error instanceof CallPending && message.test(String(error.cause)));
    await assert.rejects(w.client.idempotent(request, never), Uncertain);
  });
}

test("a run adds two statements, and its steps end with it", async (t) => {
  const database = executor(pool);
  const { mock } = t.mock.method(database, "queryText");
  let late: () => Promise<unknown> = never;
  const checkout = define((steps) => {
    late = () => steps.callOnce(database, "charge", pays);
  });
  await checkout.run(await claimed(w.client), database, null);
  const log = t.mock.method(console, "error", () => {});
  await assert.rejects(late(), /after its function had ended/);
  assert.match(String(log.mock.calls[0]?.arguments), /"charge" did not run and will not be resumed: function \w{32}/);
  assert.equal(mock.callCount(), 2);
});

test("bad arguments are refused", async () => {
  const uses = {
    name: () => new Resumable("", never),
    delay: () => new Resumable("f", never, { delay: 0 }),
    giveUpAfter: () => new Resumable("f", never, { giveUpAfter: Number.NaN }),
    limit: () => define(never).resume(pool, { limit: -1 }),
    claim: () => define(never).run(undefined, pool, null),
    parseStored: () => new Resumable("f", never, { strict: true }),
    database: () => new Resumer({ queryText: never }, [define(never)]),
    functions: () => new Resumer(pool, []),
    concurrency: () => new Resumer(pool, [define(never)], { concurrency: 0 }),
    dely: () => new Resumable("f", never, { dely: 1 } as never),
    limt: () => define(never).resume(pool, { limt: 1 } as never),
    stopTimout: () => new Resumer(pool, [define(never)], { stopTimout: 1 } as never),
    parse: async () => (await claimed(w.client)).once(pool, "a", never, { parse: never } as never),
    resendWithn: async () => (await claimed(w.client)).callOnce(pool, "a", { ...pays, resendWithn: 1 } as never),
    idleTimout: () => w.client.withLock(unique("l"), {}, (lock) => lock.fence(pool, { idleTimout: 1 } as never)),
    input: async () => define(never).run(await claimed(w.client), pool, { id: 1n }),
  };
  for (const [field, use] of Object.entries(uses)) {
    await assert.rejects(async () => use(), { kind: "INVALID", message: new RegExp(`^${field}:`) });
  }
});

type Cart = { cents?: number; amountCents?: number; note?: string };
const changes: [string, string, (stored: Cart) => unknown, string | undefined][] = [
  ["a renamed member", '{"cents": 4200}', ({ amountCents }) => ({ amountCents }), "cents"],
  ["one beside a random default", '{"cents": 4200}', () => ({ trace: Math.random() }), "cents"],
  ["a nested one", '{"cart": [{"cents": 4200}]}', () => ({ cart: [{}] }), "cart.0.cents"],
  ["a rounded integer", '{"cents": 9007199254740993}', (stored) => stored, "cents"],
  ["a former name that is read", '{"cents": 4200}', ({ cents }) => ({ amountCents: cents }), undefined],
  ["a new optional member", '{"cents": 4200}', ({ cents, note = "" }) => ({ cents, note }), undefined],
];
for (const [change, stored, parse, lost] of changes) {
  for (const place of ["input", "result"]) {
    test(`${change} in the ${place}`, async (t) => {
      const { name } = define(never);
      await leavePending(new Resumable(name, (steps) => steps.callOnce(pool, "charge", pays).then(timesOut.run)));
      const update = {
        input: "UPDATE claimlock_resumables SET input = $1 WHERE name = $2",
        result:
          "UPDATE claimlock_effects SET result = $1 WHERE resumable = (SELECT id FROM claimlock_resumables WHERE name = $2)",
      };
      await pool.query(place === "input" ? update.input : update.result, [stored, name]);
      const same = (value: unknown) => value;
      const work = (steps: ResumableSteps) =>
        steps.callOnce<unknown>(pool, "charge", { ...pays, parseStored: place === "result" ? parse : same });
      const { mock } = t.mock.method(process, "emitWarning", () => {});
      for (const strict of lost ? [true, undefined, false] : [undefined]) {
        mock.resetCalls();
        await pool.query("UPDATE claimlock_resumables SET due_at = '-infinity' WHERE name = $1", [name]);
        const checkout = new Resumable<unknown, unknown>(name, work, {
          strict,
          parseStored: place === "input" ? parse : same,
        });
        const { failed } = await checkout.resume(pool);
        const named = /member \\"(.*?)\\"/.exec(JSON.stringify(mock.calls[0]?.arguments) ?? "")?.[1];
        assert.deepEqual([failed, named], [Number(strict !== false && lost !== undefined), lost]);
      }
    });
  }
}

const paid = { paid: true };
for (const [subject, strict, result, parsing, warnings] of [
  ["an unchecked object", true, paid, {}, 2],
  ["an unchecked list of objects", true, [paid], {}, 2],
  ["a checked object", true, paid, { parseStored: () => paid }, 0],
  ["a list of IDs", true, ["ch_1"], {}, 0],
  ["no result", true, undefined, {}, 0],
  ["an unchecked object without strict", false, paid, {}, 0],
] as const) {
  test(`${warnings} warnings for ${subject} in two steps`, async (t) => {
    const [charge, order] = [unique("charge"), unique("order")];
    const work = async (steps: ResumableSteps) => {
      await steps.callOnce<unknown>(pool, charge, { ...pays, run: () => result, parseStored: undefined, ...parsing });
      await transaction(pool, (tx) => steps.once(tx, order, (): unknown => result, parsing));
      return paid;
    };
    const checkout = new Resumable(unique("f"), work, { strict, parseStored: String });
    const { mock } = t.mock.method(process, "emitWarning", () => {});
    for (const input of ["first", "second"]) {
      await using claim = await claimed(w.client);
      assert.deepEqual(await checkout.run(claim, pool, input), paid);
    }
    const named = mock.calls.map(
      (call) => /step "(.*?)" is not checked.*parseStored/.exec(`${call.arguments[0]}`)?.[1],
    );
    assert.deepEqual(named, [charge, order].slice(0, warnings));
  });
}

test("one list holds functions with different types", async () => {
  const checkout = new Resumable(unique("f"), (_, cart: Cart) => cart.cents);
  const refund = new Resumable(unique("f"), (_, charge: string) => charge, { strict: true, parseStored: String });
  const all: Resumable<never, unknown>[] = [checkout, refund];
  for (const each of all) {
    assert.deepEqual(await each.resume(pool), { finished: 0, failed: 0 });
  }
  assert.doesNotThrow(() => new Resumer(pool, all));
});

test("an asynchronous parseStored is refused", async () => {
  const checkout = new Resumable<unknown, unknown>(unique("f"), never, { parseStored: timesOut.run });
  await assert.rejects(checkout.run(await claimed(w.client), pool, { cents: 1 }), /parseStored: it returned a promise/);
});

test("a call's own parse method is not given its result", async () => {
  const call = Object.assign(new (class Call {})(), pays, { parse: never });
  assert.equal(await (await claimed(w.client)).callOnce(pool, "charge", call), "paid");
});

test("resume counts failures, and stops at its limit", async () => {
  const checkout = define((steps) => steps.callOnce(pool, "charge", timesOut));
  await Promise.all([1, 2, 3].map(() => leavePending(checkout)));
  assert.deepEqual(await checkout.resume(pool, { limit: 2 }), { finished: 0, failed: 2 });
});

for (const kind of ["an executor", "a connection"]) {
  test(`a resumer withdraws an unsent call after an outage, on ${kind}`, async (t) => {
    const client = new pg.Client(url);
    await client.connect();
    t.after(() => client.end());
    const database = kind === "an executor" ? executor(client as pg.PoolClient) : client;
    const query = client.query.bind(client);
    const outage = t.mock.method(client, "query", (config: pg.QueryConfig) =>
      /confirm|unsent|withdraw/.test(config.text) ? Promise.reject(new Error("EPIPE")) : query(config),
    );
    const { mock } = t.mock.method(process, "emitWarning");
    let key = "";
    const checkout = define(async (steps) => {
      key = steps.key;
      await steps.callOnce<string>(pool, "charge", isRecovered);
      await steps.callOnce(database, "mail", pays);
    });
    await leavePending(checkout);
    assert.deepEqual(await checkout.resume(pool), { finished: 0, failed: 1 });
    assert.ok(mock.calls.some((call) => String(call.arguments[0]).includes("SELECT claimlock_resolve_unsent")));
    outage.mock.restore();
    await makeDue(pool, key);
    assert.deepEqual(await checkout.resume(pool), { finished: 1, failed: 0 });
  });
}
