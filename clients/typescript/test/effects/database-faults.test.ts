// What is specific to this client. tests/system/effects has the restarts and lost replies.
import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { execFileSync } from "node:child_process";
import { type TestContext, test } from "node:test";
import { promisify } from "node:util";
import { drizzle } from "drizzle-orm/node-postgres";
import knex from "knex";
import { Kysely, PostgresDialect } from "kysely";
import pg from "pg";
import postgresJs from "postgres";
import { transaction } from "../../conformance/transaction.js";
import { driverOf } from "../../src/effects/drivers.js";
import {
  type Database,
  type ExternalCall,
  NOT_FOUND,
  Resumable,
  Resumer,
  type SqlExecutor,
} from "../../src/effects.js";
import { CallPending, Claimlock, NoEffect } from "../../src/index.js";
import { BINARY, pause, runScript, unique, until } from "../support.js";
import { world } from "../web/support.js";
import { recipe } from "./recipes.js";
import { claimed, executor, never, postgres } from "./support.js";

const { knexExecutor, kyselyExecutor } = await recipe("executors");
const { url, pool } = await postgres();
const w = world();
const warnings: string[] = [];
process.on("warning", ({ message }) => warnings.push(message));
const warningsFor = (reference: string) => warnings.filter((message) => message.includes(reference));
const statementIn = (text: string) => /SELECT claimlock_resolve_unsent\(.*?\);/.exec(text)?.[0] ?? assert.fail(text);

const pays = { run: () => "paid", recover: () => NOT_FOUND, parseStored: String };
const count = async (table: string, key: string) =>
  (await pool.query(`SELECT FROM claimlock_${table} WHERE key = $1`, [key])).rowCount;
const disconnected = () => Object.assign(new Error("write EPIPE"), { code: "EPIPE" });

async function attempt(database: Database, key: string, call: ExternalCall<unknown> = pays, client = w.client) {
  await using claim = await claimed(client, key);
  return await claim.callOnce(database, "charge", call);
}

function smallPool(t: TestContext, config: pg.PoolConfig = {}): pg.Pool {
  const small = new pg.Pool({ connectionString: url, max: 1, ...config });
  t.after(() => small.end());
  return small;
}

/** A single connection. With `losesIntent`, it closes after its first statement has committed. */
async function connection(t: TestContext, options: { losesIntent?: boolean } = {}): Promise<pg.Client> {
  const client = new pg.Client(url).on("error", () => {});
  await client.connect();
  t.after(() => client.end());
  if (options.losesIntent) {
    const query = client.query.bind(client);
    const lose = async (config: pg.QueryConfig) => {
      await query(config);
      await client.end();
      throw disconnected();
    };
    t.mock.method(client, "query", lose, { times: 1 });
  }
  return client;
}

/** Loses the reply to every intent, and fails all other statements, while `isDown`. */
function flaky(failure: () => Error = disconnected) {
  const state = { isDown: true, withdrawing: 0, mostWithdrawing: 0 };
  const database: SqlExecutor = {
    isPool: true,
    async queryText(statement, parameters) {
      if (statement.includes("withdraw")) {
        state.mostWithdrawing = Math.max(state.mostWithdrawing, ++state.withdrawing);
        await pause(5);
        state.withdrawing--;
      }
      if (state.isDown && !statement.includes("intend")) {
        throw failure();
      }
      const reply = await executor(pool).queryText(statement, parameters);
      return state.isDown ? Promise.reject(disconnected()) : reply;
    },
  };
  return { state, database };
}

test("a closed connection logs a statement that matches only its invocation", async (t) => {
  const claim = await claimed(w.client);
  await assert.rejects(claim.callOnce(await connection(t, { losesIntent: true }), "charge", pays), /EPIPE/);
  await claim.abandon("unknown");
  const statement = statementIn(warningsFor(claim.reference("charge")).join());
  assert.ok(!statement.includes(claim.key));
  await using other = new Claimlock({ endpoint: w.service.endpoint });
  await assert.rejects(attempt(pool, claim.key, pays, other), CallPending);
  await pool.query(statement);
  const run = async () => {
    await pool.query(statement).catch((error) => assert.equal(error.code, "CL011"));
    return count("pending", claim.key);
  };
  assert.equal(await attempt(pool, claim.key, { run, recover: never }, other), 1);
});

test("the next attempt sends the late writes of a closed connection", async (t) => {
  const key = unique("key");
  await assert.rejects(attempt(await connection(t, { losesIntent: true }), key), /EPIPE/);
  for (const result of [() => Promise.reject(new NoEffect("refused")), () => "paid"]) {
    const client = await connection(t);
    const run = () => client.end().then(result);
    await assert.rejects(attempt(client, key, { run, recover: never }), CallPending);
    assert.equal(await count("pending", key), 1);
  }
  assert.equal(await attempt(await connection(t), key, { run: never, recover: never }), "paid");
});

test("an executor's withdrawals are retried one at a time", async () => {
  const { state, database } = flaky();
  const keys = Array.from({ length: 5 }, () => unique("key"));
  await Promise.all(keys.map((key) => assert.rejects(attempt(database, key), /EPIPE/)));
  const pending = () => Promise.all(keys.map((key) => count("pending", key)));
  assert.deepEqual(await pending(), [1, 1, 1, 1, 1]);
  state.isDown = false;
  await until("all are withdrawn", async () => !(await pending()).includes(1));
  assert.equal(state.mostWithdrawing, 1);
});

test("a withdrawal that fails permanently is logged", async () => {
  const { database } = flaky(() => new Error("wrapper", { cause: { code: "42501" } }));
  await using claim = await claimed(w.client);
  await assert.rejects(claim.callOnce(database, "charge", pays), /EPIPE/);
  await until("it is logged", () => warningsFor(claim.reference("charge")).length > 0);
  assert.match(warningsFor(claim.reference("charge")).join(), /claimlock_resolve_unsent/);
});

test("an executor without isPool is not used after callOnce has ended", async (t) => {
  const { state, database } = flaky();
  const queryText = t.mock.fn(database.queryText);
  const [client, key] = [new Claimlock({ endpoint: w.service.endpoint }), unique("key")];
  await assert.rejects(attempt({ queryText }, key, pays, client), /EPIPE/);
  state.isDown = false;
  await client.close();
  const functions = queryText.mock.calls.map((call) => /claimlock_(\w+)/.exec(call.arguments[0])?.[1]);
  assert.deepEqual([functions, await count("pending", key)], [["intend", "withdraw"], 1]);
});

test("closing the client makes a last try", async () => {
  const { state, database } = flaky();
  const [client, key] = [new Claimlock({ endpoint: w.service.endpoint }), unique("key")];
  await assert.rejects(attempt(database, key, pays, client), /EPIPE/);
  state.isDown = false;
  await client.close();
  assert.equal(await count("pending", key), 0);
});

for (const ending of ["", "await claimlock().close(); process.exit();"]) {
  test(`a process ${ending ? "that closes its client" : "without work"} logs its withdrawals and exits`, async () => {
    const script = `
      const database = { queryText: () => Promise.reject(new Error("down")) };
      const work = (claim) => claim.callOnce(database, "charge", { run() {}, recover() {} });
      await claimlock().idempotent({ onLeaseOver: "takeOver", key: "${unique("key")}" }, work).catch(() => {});`;
    const { code, err } = await runScript(w.service, script + ending);
    assert.deepEqual([code, err.match(/claimlock_resolve_unsent/g)?.length], [0, 1], err);
  });
}

const wrappers = {
  "node-postgres": (small: pg.Pool) => small,
  Drizzle: (small: pg.Pool) => drizzle(small),
  Kysely: (small: pg.Pool) => kyselyExecutor(new Kysely({ dialect: new PostgresDialect({ pool: small }) })),
};
for (const [name, wrap] of Object.entries(wrappers)) {
  test(`${name}: 20 requests that call inside their transactions all end`, async (t) => {
    const small = smallPool(t, { max: 10 });
    const database = wrap(small);
    const keys = Array.from({ length: 20 }, () => unique("key"));
    const call = { ...pays, starvationTimeout: 100 };
    const request = (key: string) => transaction(small, () => attempt(database, key, call)).catch(String);
    const results = await Promise.all(keys.map(request));
    assert.ok(results.some((result) => result !== "paid"));
    for (const [index, key] of keys.entries()) {
      if (results[index] !== "paid") {
        assert.match(String(results[index]), /pool starvation/);
        assert.equal(await attempt(small, key), "paid");
      }
    }
  });
}

/** A pool whose only connection is taken, the function that returns it, the call's options, and the expected error. */
type Starved = [Database, () => unknown, { starvationTimeout?: number }, object];
const STARVATION = { kind: "UNAVAILABLE", reason: "POOL_STARVATION", message: /pool starvation.*pool of its own/ };
const starved: Record<string, (t: TestContext) => Promise<Starved>> = {
  "node-postgres with its own limit": async (t) => {
    const small = smallPool(t, { connectionTimeoutMillis: 1000 });
    return [small, (await small.connect()).release, {}, { message: /pool starvation: timeout exceeded when trying/ }];
  },
  "node-postgres": async (t) => {
    const small = smallPool(t);
    return [small, (await small.connect()).release, { starvationTimeout: 100 }, STARVATION];
  },
  "an executor": async (t) => {
    const small = smallPool(t, { connectionTimeoutMillis: 1000 });
    return [executor(small), (await small.connect()).release, {}, STARVATION];
  },
  "postgres.js": async (t) => {
    const sql = postgresJs(url, { max: 1 });
    t.after(() => sql.end());
    return [sql, (await sql.reserve()).release, { starvationTimeout: 100 }, STARVATION];
  },
  "Knex with its own limit": async (t) => {
    const db = knex({ client: "pg", connection: url, pool: { min: 0, max: 1 }, acquireConnectionTimeout: 1000 });
    t.after(() => db.destroy());
    const tx = await db.transaction();
    return [knexExecutor(db), () => tx.commit(), {}, { name: "KnexTimeoutError", message: /pool starvation/ }];
  },
};
for (const [name, starve] of Object.entries(starved)) {
  test(`${name}: starvation sends nothing, and frees a late connection`, async (t) => {
    const [database, release, options, expected] = await starve(t);
    const key = unique("key");
    await assert.rejects(attempt(database, key, { ...options, run: never, recover: never }), expected);
    await release();
    assert.equal(await attempt(database, unique("key")), "paid");
    assert.equal(await count("effects", key), 0);
  });
}

test("a resumer leaves a connection that has stopped answering", { concurrency: true }, async (t) => {
  const [small, hidden, sql] = [smallPool(t), smallPool(t), postgresJs(url)];
  const db = knex({ client: "pg", connection: url, pool: { min: 0, max: 1 } });
  t.after(() => Promise.all([sql.end(), db.destroy()]));
  // Only the connection of postgres.js cannot be closed, so its pool needs another.
  const pools = {
    "node-postgres": small,
    "an executor": executor(hidden),
    Knex: { ...knexExecutor(db), isPool: true },
    "postgres.js": sql,
  };
  const check = async (database: Database) => {
    const pid = Number(await driverOf(database).executor.queryText("SELECT pg_backend_pid()::text", []));
    const [key, first] = [unique("key"), t.mock.fn(() => "done", never, { times: 1 })];
    const checkout = new Resumable(key, (steps) => steps.callOnce(database, "charge", pays).then(first), { delay: 50 });
    await assert.rejects(checkout.run(await claimed(w.client, key), pool, null), CallPending);
    const resumer = new Resumer(database, [checkout]);
    process.kill(pid, "SIGSTOP");
    resumer.start();
    try {
      await until("it has finished", async () => (await count("unfinished", key)) === 0, 40_000);
    } finally {
      process.kill(pid, "SIGCONT");
      await resumer.stop();
    }
  };
  await Promise.all(Object.entries(pools).map(([name, database]) => t.test(name, () => check(database))));
  assert.equal(warningsFor("the resumer cannot start").length, 4);
});

test("a queue that moves outlasts the pool's own limit", async (t) => {
  const small = smallPool(t, { connectionTimeoutMillis: 1500 });
  await small.query("SELECT");
  // Only callOnce is subject to the limit, so that the queue in front of it stays long.
  small.options.connectionTimeoutMillis = 0;
  const queue = Array.from({ length: 20 }, () => small.query("SELECT pg_sleep(0.1)"));
  small.options.connectionTimeoutMillis = 1500;
  const calls = [small, executor(small)].map((database) => attempt(database, unique("key")));
  assert.deepEqual(await Promise.all(calls), ["paid", "paid"]);
  await Promise.all(queue);
});

test("recording a result outlasts both limits", async (t) => {
  const small = smallPool(t);
  const run = async () => {
    setTimeout((await small.connect()).release, 500);
    small.options.connectionTimeoutMillis = 100;
    return "paid";
  };
  assert.equal(await attempt(small, unique("key"), { run, recover: never, starvationTimeout: 100 }), "paid");
});

const tenant = new AsyncLocalStorage<string>();
const schema = execFileSync(BINARY ?? "claimlock", ["schema"], { encoding: "utf8" });
for (const name of ["a", "b"]) {
  await pool.query(`CREATE SCHEMA ${name}; SET LOCAL search_path = ${name}; ${schema}`);
}
const tenantsWithResult = async (key: string) => {
  const select = (name: string) => `SELECT '${name}' FROM ${name}.claimlock_effects WHERE key = $1 AND result <> ''`;
  const text = ["public", "a", "b"].map(select).join(" UNION ");
  return (await pool.query({ text, values: [key], rowMode: "array" })).rows.flat();
};

async function queryAsTenant(source: pg.Pool, config: pg.QueryConfig): Promise<pg.QueryResult> {
  const client = await source.connect();
  try {
    await client.query(`SET search_path = ${tenant.getStore()}`);
    return await client.query(config);
  } finally {
    client.release();
  }
}

/** Gives `connect` only the form with a callback, which is the one that `query` uses. */
function connectAsTenant(source: pg.Pool): pg.Pool {
  const connect = source.connect.bind(source);
  const wrapper: typeof connect = (callback?: Parameters<typeof connect>[0]): never =>
    connect((error, client, done) =>
      client?.query("SET search_path = a", () => callback?.(error, client, done)),
    ) as never;
  return Object.assign(source, { connect: wrapper });
}

const withTenantQuery = (source: pg.Pool) => ({ query: (config: pg.QueryConfig) => queryAsTenant(source, config) });
const customised: Record<string, (source: pg.Pool) => Database> = {
  "its own query": (source) => Object.assign(source, withTenantQuery(source)),
  "a subclass's query": (source) =>
    Object.setPrototypeOf(source, Object.setPrototypeOf(withTenantQuery(source), pg.Pool.prototype)),
  "a proxy's query": (source) =>
    new Proxy(source, { get: (_, name) => Reflect.get(name === "query" ? withTenantQuery(source) : source, name) }),
  "its own connect": connectAsTenant,
  "its own async connect": (source) => {
    const connect = promisify(connectAsTenant(source).connect);
    return Object.assign(source, { connect: () => connect() });
  },
  "its own connect, behind an executor": (source) => executor(connectAsTenant(source)),
};
for (const [name, customise] of Object.entries(customised)) {
  test(`a pool with ${name} chooses the schema, and can starve`, async (t) => {
    const [small, key] = [smallPool(t), unique("key")];
    const held = await small.connect();
    const database = customise(small);
    const call = (starvationTimeout: number) =>
      tenant.run("a", () => attempt(database, key, { ...pays, starvationTimeout }));
    await assert.rejects(call(100), STARVATION).finally(held.release);
    assert.equal(await call(5000), "paid");
    assert.deepEqual(await tenantsWithResult(key), ["a"]);
  });
}

test("each late write keeps the async context of its call", async () => {
  const { state, database } = flaky();
  const seen = new Set<string>();
  const observed: SqlExecutor = {
    isPool: true,
    queryText(statement, parameters) {
      seen.add(`${JSON.parse(parameters[0] ?? "").key} as ${tenant.getStore()}`);
      return database.queryText(statement, parameters);
    },
  };
  const keys = [unique("a"), unique("b")];
  await Promise.all(keys.map((key) => assert.rejects(tenant.run(key, () => attempt(observed, key)))));
  state.isDown = false;
  for (const key of keys) {
    await until("it is withdrawn", async () => (await count("pending", key)) === 0);
  }
  assert.deepEqual(seen, new Set(keys.map((key) => `${key} as ${key}`)));
});
