// Prisma is not a development dependency, because every install of this package from git would download it.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { cpSync, mkdtempSync, rmSync } from "node:fs";
import { createRequire } from "node:module";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import type { PrismaDatabase } from "../../src/effects.js";
import { claimed, never, postgres, testDriver } from "../effects/support.js";
import { PACKAGE } from "../support.js";
import { world } from "../web/support.js";

const cwd = mkdtempSync(join(tmpdir(), "claimlock-prisma-"));
process.on("exit", () => rmSync(cwd, { recursive: true }));
cpSync(join(PACKAGE, "test/prisma"), cwd, { recursive: true });
execFileSync("npm", ["install", "--prefer-offline", "--ignore-scripts", "--no-audit", "--no-fund"], { cwd });
// Generating needs no schema engine. Naming a placeholder stops the CLI from downloading one.
const env = { ...process.env, CHECKPOINT_DISABLE: "1", PRISMA_SCHEMA_ENGINE_BINARY: "/bin/true" };
execFileSync("npx", ["--no-install", "prisma", "generate"], { cwd, env });

const load = createRequire(join(cwd, "package.json"));
const { PrismaClient } = load("@prisma/client");
const { PrismaPg } = load("@prisma/adapter-pg");
const { url, pool } = await postgres();
const prisma = new PrismaClient({ adapter: new PrismaPg({ connectionString: url, allowExitOnIdle: true }) });

const w = world();
testDriver<PrismaDatabase>("Prisma", w, pool, {
  autocommit: prisma,
  transaction: (work) => prisma.$transaction(work, { maxWait: 30_000, timeout: 30_000 }),
  execute: (tx, statement) => tx.$queryRawUnsafe(statement),
});

test("Prisma: its pool timeout names starvation, and leaves no intent", async () => {
  const adapter = new PrismaPg({ connectionString: url, allowExitOnIdle: true, max: 1, connectionTimeoutMillis: 1000 });
  const small = new PrismaClient({ adapter });
  const claim = await claimed(w.client);
  const call = () => claim.callOnce(small, "charge", { run: () => "paid", recover: never });
  await assert.rejects(small.$transaction(call), /pool starvation/);
  assert.equal((await pool.query("SELECT FROM claimlock_effects WHERE key = $1", [claim.key])).rowCount, 0);
  assert.equal(await call(), "paid");
  await small.$disconnect();
});
