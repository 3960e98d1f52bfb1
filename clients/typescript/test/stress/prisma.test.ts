// Prisma is not a development dependency, because every install of this package from git would download it.
import { execFileSync } from "node:child_process";
import { cpSync, mkdtempSync, rmSync } from "node:fs";
import { createRequire } from "node:module";
import { tmpdir } from "node:os";
import { join } from "node:path";
import type { PrismaDatabase } from "../../src/effects.js";
import { postgres, testDriver } from "../effects/support.js";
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

testDriver<PrismaDatabase>("Prisma", world(), pool, {
  autocommit: prisma,
  transaction: (work) => prisma.$transaction(work, { maxWait: 30_000, timeout: 30_000 }),
  execute: (tx, statement) => tx.$queryRawUnsafe(statement),
});
