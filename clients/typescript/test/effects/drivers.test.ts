import assert from "node:assert/strict";
import { test } from "node:test";
import { sql } from "drizzle-orm";
import { drizzle } from "drizzle-orm/node-postgres";
import { drizzle as drizzlePostgresJs } from "drizzle-orm/postgres-js";
import knex from "knex";
import { CompiledQuery, Kysely, ParseJSONResultsPlugin, PostgresDialect } from "kysely";
import pg from "pg";
import postgresJs, { type TransactionSql } from "postgres";
import { Sequelize } from "sequelize";
import { DataSource } from "typeorm";
import { transaction } from "../../conformance/transaction.js";
import type { Database, SqlExecutor } from "../../src/effects.js";
import { gate, world } from "../web/support.js";
import { recipe } from "./recipes.js";
import { claimed, executor, never, postgres, testDriver } from "./support.js";

const { knexExecutor, kyselyExecutor, typeOrmExecutor, sequelizeExecutor } = await recipe("executors");
const { url, pool, beforeStop } = await postgres();
const db = drizzle(pool);
const js = postgresJs(url, { onnotice() {} });
const jsDb = drizzlePostgresJs(js);
const knexDb = knex({ client: "pg", connection: url });
const kysely = new Kysely({
  dialect: new PostgresDialect({ pool: new pg.Pool({ connectionString: url }) }),
  plugins: [new ParseJSONResultsPlugin()],
});
const typeOrm = await new DataSource({ type: "postgres", url }).initialize();
const sequelize = new Sequelize(url, { logging: false });
beforeStop(() => Promise.all([js.end(), knexDb.destroy(), kysely.destroy(), typeOrm.destroy(), sequelize.close()]));
const w = world();

testDriver<pg.PoolClient>("node-postgres", w, pool, {
  autocommit: pool,
  transaction: (work) => transaction(pool, work),
  execute: (tx, statement) => tx.query(statement),
});

testDriver<TransactionSql>("postgres.js", w, pool, {
  autocommit: js,
  transaction: <T>(work: (tx: TransactionSql) => Promise<T>) => js.begin(work) as Promise<T>,
  execute: (tx, statement) => tx.unsafe(statement),
});

testDriver<Pick<typeof db, "_" | "execute">>("Drizzle", w, pool, {
  autocommit: db,
  transaction: (work) => db.transaction(work),
  execute: (tx, statement) => tx.execute(statement),
});

testDriver<Pick<typeof jsDb, "_" | "execute">>("Drizzle on postgres.js", w, pool, {
  autocommit: jsDb,
  transaction: (work) => jsDb.transaction(work),
  execute: (tx, statement) => tx.execute(statement),
});

type Execute = (statement: string) => PromiseLike<unknown>;

/** As in an application, the callback's statements do not go through the executor. */
function testExecutor(
  name: string,
  autocommit: SqlExecutor,
  transaction: <T>(work: (executor: SqlExecutor, execute: Execute) => Promise<T>) => Promise<T>,
): void {
  testDriver<SqlExecutor & { execute: Execute }>(name, w, pool, {
    autocommit,
    transaction: (work) => transaction((executor, execute) => work({ ...executor, execute })),
    execute: (tx, statement) => tx.execute(statement),
  });
}

testExecutor("SqlExecutor", executor(pool), (work) =>
  transaction(pool, (tx) => work(executor(tx), (statement) => tx.query(statement))),
);

const drizzleExecutor = (tx: Pick<typeof db, "execute">): SqlExecutor => ({
  async queryText(statement, parameters) {
    const parts = statement.split(/\$(\d+)/).map((part, i) => (i % 2 ? sql`${parameters[+part - 1]}` : sql.raw(part)));
    return Object.values((await tx.execute<Record<string, string>>(sql.join(parts))).rows[0] ?? {})[0];
  },
});
testExecutor("Drizzle in an executor", drizzleExecutor(db), (work) =>
  db.transaction((tx) => work(drizzleExecutor(tx), (statement) => tx.execute(statement))),
);

testExecutor("Knex", knexExecutor(knexDb), (work) =>
  knexDb.transaction((tx) => work(knexExecutor(tx), (statement) => tx.raw(statement))),
);

testExecutor("Kysely", kyselyExecutor(kysely), (work) =>
  kysely.transaction().execute((tx) => work(kyselyExecutor(tx), (text) => tx.executeQuery(CompiledQuery.raw(text)))),
);

testExecutor("TypeORM", typeOrmExecutor(typeOrm.manager), (work) =>
  typeOrm.transaction((tx) => work(typeOrmExecutor(tx), (statement) => tx.query(statement))),
);

testExecutor("Sequelize", sequelizeExecutor(sequelize), (work) =>
  sequelize.transaction((transaction) =>
    work(sequelizeExecutor(sequelize, transaction), (statement) => sequelize.query(statement, { transaction })),
  ),
);

test("a savepoint's end does not end the transaction", async () => {
  type Work = (nested: Database) => Promise<unknown>;
  const nest: ((work: Work, after: () => Promise<void>) => Promise<unknown>)[] = [
    (work, after) => js.begin((tx) => tx.savepoint(work).then(after)),
    (work, after) => db.transaction((tx) => tx.transaction(work).then(after)),
    (work, after) => jsDb.transaction((tx) => tx.transaction(work).then(after)),
    (work, after) => knexDb.transaction((tx) => tx.transaction((inner) => work(knexExecutor(inner))).then(after)),
  ];
  for (const inSavepoint of nest) {
    const claim = await claimed(w.client);
    await inSavepoint(
      (nested) => claim.once(nested, "order", () => 1),
      () => assert.rejects(claim.complete(), /still open/),
    );
  }
});

test("an executor on another driver is asked whether its transaction is open", async () => {
  using reserved = await js.reserve();
  const other: SqlExecutor = {
    queryText: async (text, values) => (await reserved.unsafe(text, [...values]).values())[0]?.[0],
  };
  const [early, late] = [await claimed(w.client), await claimed(w.client)];
  await reserved`BEGIN`;
  await early.once(other, "order", () => 1);
  await late.once(other, "order", () => 1);
  await assert.rejects(early.complete(), /still open/);
  await reserved`COMMIT`;
  await late.complete();
});

test("control: without once, Drizzle commits a write after the rollback", async () => {
  const rolledBack = gate();
  let late: Promise<unknown> = Promise.resolve();
  const failing = db.transaction(async (tx) => {
    late = rolledBack.opened.then(() => tx.execute("INSERT INTO orders VALUES ('control')"));
    tx.rollback();
  });
  await assert.rejects(failing, /Rollback/);
  rolledBack.open();
  await late;
  assert.equal((await pool.query("SELECT FROM orders WHERE key = 'control'")).rowCount, 1);
});

test("postgres.js: once refuses a connection that would accept statements after a rollback", async () => {
  const claim = await claimed(w.client);
  using reserved = await js.reserve();
  await assert.rejects(claim.once(reserved, "order", never), { kind: "INVALID", message: /postgres\.js 4\.4/ });
});
