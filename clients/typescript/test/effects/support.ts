import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { after, test } from "node:test";
import { inspect } from "node:util";
import express from "express";
import pg from "pg";
import { type Database, NOT_FOUND, Resumable, requireClaim, type SqlExecutor } from "../../src/effects.js";
import { idempotency } from "../../src/express.js";
import {
  CallPending,
  type Claim,
  type Claimlock,
  ClaimlockError,
  InFlight,
  LeaseLost,
  Mismatch,
} from "../../src/index.js";
import { PACKAGE, unique } from "../support.js";
import { gate, kindOf, listen } from "../web/support.js";

export const never = () => assert.fail("this callback must not run");
export const timesOut = {
  run: () => Promise.reject(new Error("timeout")),
  recover: () => NOT_FOUND,
  parseStored: String,
};

export const executor = (database: pg.Pool | pg.PoolClient): SqlExecutor => ({
  isPool: database instanceof pg.Pool,
  queryText: async (text, values) =>
    (await database.query({ text, values: [...values], rowMode: "array" })).rows[0]?.[0],
});

/** Lets the delay of a key's functions pass. */
export const makeDue = (pool: pg.Pool, key: string) =>
  pool.query("UPDATE claimlock_resumables SET due_at = '-infinity' WHERE step->>'key' = $1", [key]);

/** Starts a PostgreSQL with the schema for the tests of a file. `beforeStop` registers the closing of other pools. */
export async function postgres(): Promise<{ url: string; pool: pg.Pool; beforeStop(close: () => unknown): void }> {
  const child = spawn(join(PACKAGE, "../../tests/system/effects/postgres.sh"), { stdio: ["pipe", "pipe", "inherit"] });
  const { value: url } = await createInterface(child.stdout)[Symbol.asyncIterator]().next();
  assert.ok(url, "PostgreSQL did not start");
  const pool = new pg.Pool({ connectionString: url }).on("error", console.error);
  const closers: (() => unknown)[] = [() => pool.end()];
  after(async () => {
    await Promise.all(closers.map((close) => close()));
    child.stdin.end();
    await once(child, "exit");
  });
  await pool.query("CREATE TABLE orders (key text)");
  return { url, pool, beforeStop: (close) => closers.push(close) };
}

export async function claimed(client: Claimlock, key = unique("key"), json = 1): Promise<Claim> {
  const attempt = await client.begin({ key, onLeaseOver: "takeOver", json });
  assert.equal(attempt.outcome, "claimed");
  return attempt.claim;
}

interface Driver<D> {
  readonly autocommit: Database;
  transaction<T>(work: (tx: D) => Promise<T>): Promise<T>;
  execute(tx: D, statement: string): PromiseLike<unknown>;
}

/** Declares the tests that every driver must pass. */
export function testDriver<D extends Database>(
  name: string,
  w: { client: Claimlock },
  pool: pg.Pool,
  driver: Driver<D>,
) {
  const { autocommit, transaction, execute } = driver;
  const count = async (key: string) => (await pool.query("SELECT FROM orders WHERE key = $1", [key])).rowCount;
  const order = (claim: Claim, tx: D) =>
    claim.once(tx, "order", async (tx) => {
      await execute(tx, `INSERT INTO orders VALUES ('${claim.key}')`);
      return { attempt: claim.attempt };
    });

  test(`${name}: commit, mismatch and replay`, async () => {
    const first = await claimed(w.client);
    assert.deepEqual(await transaction((tx) => order(first, tx)), { attempt: 1 });
    await first.abandon("none");
    const changed = await claimed(w.client, first.key, 2);
    await assert.rejects(
      transaction((tx) => order(changed, tx)),
      Mismatch,
    );
    await assert.rejects(changed.complete(), Mismatch);
    const retry = await claimed(w.client, first.key);
    assert.deepEqual(await transaction((tx) => retry.once(tx, "order", never)), { attempt: 1 });
    assert.equal(await count(first.key), 1);
  });

  test(`${name}: rollback`, async () => {
    const claim = await claimed(w.client);
    await assert.rejects(
      transaction((tx) => order(claim, tx).then(timesOut.run)),
      /timeout/,
    );
    assert.equal(await count(claim.key), 0);
    await transaction((tx) => order(claim, tx));
    assert.equal(await count(claim.key), 1);
  });

  test(`${name}: no result while the transaction is open`, async () => {
    const request = { key: unique("key"), json: 1, onLeaseOver: "takeOver" } as const;
    const outside = transaction(async (tx) => {
      const placing = w.client.idempotent(request, (claim) => order(claim, tx));
      await assert.rejects(placing, { kind: "INVALID", message: /step "order" is still open/ });
      return timesOut.run();
    });
    await assert.rejects(outside, /timeout/);
    const retry = await claimed(w.client, request.key);
    assert.deepEqual(await transaction((tx) => order(retry, tx)), { attempt: 2 });
    // The pool gives the same connection to another request.
    await transaction(async (tx) => {
      await execute(tx, "INSERT INTO orders VALUES ('other')");
      await retry.complete();
    });
    assert.equal(await count(request.key), 1);
  });

  test(`${name}: no stored response from within a transaction that then fails`, async (t) => {
    const once = idempotency({ client: w.client, shared: true, onLeaseOver: "markUncertain", onStoreError() {} });
    const app = express().post("/", once, async (req, res) => {
      const placing = transaction(async (tx) => {
        res.json(await requireClaim(req.idempotency).once(tx, "order", () => "placed"));
        // A documented limit: Prisma defers the client's check, which misses a transaction that ends in the same tick.
        if (name === "Prisma") {
          await execute(tx, "SELECT 1");
        }
        throw new Error("out of stock");
      });
      await placing.catch(() => {});
    });
    const post = await listen(t, app);
    assert.deepEqual([kindOf(await post()), kindOf(await post())], ["in-flight", "uncertain"]);
  });

  for (const moment of ["during", "after"]) {
    test(`${name}: one order if a callback writes ${moment} a sibling's rollback`, async () => {
      const claim = await claimed(w.client);
      const [started, resume] = [gate(), gate()];
      let step: Promise<unknown> = Promise.resolve();
      const first = transaction((tx) => {
        step = claim.once(tx, "order", async () => {
          started.open();
          await resume.opened;
          await execute(tx, `INSERT INTO orders VALUES ('${claim.key}')`);
        });
        if (moment === "during") {
          void started.opened.then(() => setImmediate(resume.open));
        }
        return Promise.all([step, started.opened.then(timesOut.run)]);
      });
      await assert.rejects(first, /timeout/);
      resume.open();
      await assert.rejects(step);
      await transaction((tx) => order(claim, tx));
      assert.equal(await count(claim.key), 1);
    });
  }

  test(`${name}: a driver's error is unchanged`, async () => {
    const claim = await claimed(w.client);
    const readOnly = transaction(async (tx) => {
      await execute(tx, "SET TRANSACTION READ ONLY");
      await order(claim, tx);
    });
    await assert.rejects(readOnly, (error) => !(error instanceof ClaimlockError) && /25006/.test(inspect(error)));
  });

  test(`${name}: no commit after a failed callback`, async () => {
    const claim = await claimed(w.client);
    await assert.rejects(
      transaction((tx) => claim.once(tx, "order", timesOut.run).catch(() => {})),
      (error) => /cannot commit/.test(inspect(error)),
    );
  });

  test(`${name}: a blocked step resolves on retry`, async () => {
    const stale = await claimed(w.client);
    const successor = await transaction(async (tx) => {
      await order(stale, tx);
      await stale.abandon("unknown");
      const claim = await claimed(w.client, stale.key);
      await assert.rejects(
        transaction((other) => order(claim, other)),
        InFlight,
      );
      return claim;
    });
    assert.deepEqual(await transaction((tx) => order(successor, tx)), { attempt: 1 });
    await successor.complete();
  });

  test(`${name}: wrong kind of connection`, async () => {
    const claim = await claimed(w.client);
    await using lock = await w.client.lock(unique("lock"));
    const refusal = { kind: "INVALID", message: /transaction/ };
    await assert.rejects(claim.once(autocommit, "order", never), refusal);
    await assert.rejects(lock.fence(autocommit), refusal);
    await assert.rejects(
      transaction((tx) => claim.callOnce(tx, "charge", { run: never, recover: never })),
      refusal,
    );
  });

  test(`${name}: missing schema`, async () => {
    const claim = await claimed(w.client);
    await using lock = await w.client.lock(unique("lock"));
    for (const use of [(tx: D) => claim.once(tx, "order", never), (tx: D) => lock.fence(tx)]) {
      const using = transaction(async (tx) => {
        await execute(tx, "SET LOCAL search_path = ''");
        await use(tx);
      });
      await assert.rejects(using, { kind: "INVALID", message: /claimlock schema/ });
    }
  });

  test(`${name}: callOnce runs, recovers and replays`, async () => {
    const first = await claimed(w.client);
    assert.equal(await first.callOnce(autocommit, "a", { run: (id) => id, recover: never }), first.reference("a"));
    await assert.rejects(first.callOnce(autocommit, "b", timesOut), CallPending);
    await assert.rejects(first.complete(), CallPending);
    const retry = await claimed(w.client, first.key);
    assert.equal(await retry.callOnce(autocommit, "a", { run: never, recover: never }), first.reference("a"));
    assert.equal(
      await retry.callOnce<string>(autocommit, "b", { run: never, recover: (id) => id }),
      first.reference("b"),
    );
    await retry.complete();
  });

  test(`${name}: a resumer finishes a function`, async () => {
    const checkout = new Resumable(
      unique("checkout"),
      async (steps, input: { note: string }) => {
        await steps.callOnce<string>(autocommit, "charge", { ...timesOut, recover: () => "paid" });
        await transaction((tx) =>
          steps.once(tx, "order", async () => void (await execute(tx, `INSERT INTO orders VALUES ('${steps.key}')`))),
        );
        return new Set([input.note]);
      },
      { parseStored: ({ note }: { note: string }) => ({ note }) },
    );
    const first = await claimed(w.client);
    await assert.rejects(checkout.run(first, autocommit, { note: '27" \\n' }), CallPending);
    await assert.rejects(first.complete(), CallPending);
    await makeDue(pool, first.key);
    assert.deepEqual(await checkout.resume(autocommit), { finished: 1, failed: 0 });
    const retry = await claimed(w.client, first.key);
    assert.deepEqual(await checkout.run(retry, autocommit, { note: "" }), new Set(['27" \\n']));
    assert.equal(await count(first.key), 1);
  });

  test(`${name}: fence`, async () => {
    await using lock = await w.client.lock(unique("lock"));
    await transaction((tx) => lock.fence(tx));
    await pool.query("UPDATE claimlock_fences SET token = token + 1 WHERE resource = $1", [lock.resource]);
    await assert.rejects(
      transaction((tx) => lock.fence(tx)),
      LeaseLost,
    );
  });
}
