import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, describe, it } from "node:test";
import { promisify } from "node:util";
import { PACKAGE, service } from "../support.js";

const run = promisify(execFile);

describe("README", () => {
  // With the package's manifest in their directory, the examples can import it by name.
  const consumer = mkdtempSync(join(tmpdir(), "claimlock-readme-"));
  for (const name of ["package.json", "dist", "node_modules"]) {
    symlinkSync(join(PACKAGE, name), join(consumer, name));
  }
  after(() => rmSync(consumer, { recursive: true }));

  it("examples type-check", async () => {
    const readme = readFileSync(join(PACKAGE, "README.md"), "utf8");
    const examples = [...readme.matchAll(/^```ts\n(.*?)^```$/gms)].map(([, example]) => example ?? "");
    assert(examples.length >= 5);
    const given = `
      import type { RequestHandler, Express } from "express";
      declare const app: Express;
      declare const handler: RequestHandler;
      interface Order { id: number; total: number }
      declare function createOrder(): Promise<Order>;
      declare function findOrder(id: number): Promise<Order>;
      declare global { namespace Express { interface Request { user: { id: string } } } }
    `;
    for (const example of examples) {
      const [imports, rest] = [/^import .*$/gm, /^(?!import ).*$/gm].map((part) =>
        (example.match(part) ?? []).join("\n"),
      );
      const client = /const client|using client/.test(example) ? "" : "declare const client: Claimlock;";
      const named = imports?.includes("{ Claimlock }") ? "" : `import { Claimlock } from "@claimlock/client";`;
      await checkTypes(`${named}${imports}${given}${client}\n${rest}\nexport {};`);
    }
  });

  it("first claim and lock run", async () => {
    const readme = readFileSync(join(PACKAGE, "README.md"), "utf8");
    await using claimlock = await service();
    const output = async (section: string) => {
      const [, example = ""] = new RegExp(`^## ${section}\n.*?^\`\`\`ts\n(.*?)^\`\`\``, "ms").exec(readme) ?? [];
      assert(example.split("\n").filter((line) => line !== "").length <= 10);
      const file = join(consumer, "first.mjs");
      writeFileSync(file, example.replace("http://127.0.0.1:7420", claimlock.endpoint));
      return (await run(process.execPath, [file])).stdout;
    };
    const first = await output("A first claim");
    assert.match(first, /^\{\s+receipt: 1,.* false\n$/s);
    assert.equal(await output("A first claim"), first.replace("false", "true"));
    assert.match(await output("A first lock"), /^lock acquired \d+n\n$/);
  });

  it("effects types are opt-in", async () => {
    await checkTypes(`
      import type { Claim, HeldLock, HeldLockGroup, LeaderWork } from "@claimlock/client";
      import type { IdempotencyHandle } from "@claimlock/client/express";
      import "@claimlock/client/fastify";
      import "@claimlock/client/fetch";
      import "@claimlock/client/nest";
      import "@claimlock/client/testing";
      type All = Claim & HeldLock & HeldLockGroup & IdempotencyHandle & Parameters<LeaderWork<void>>[0];
      declare const mock: Omit<All, "once" | "callOnce" | "reference" | "fence">;
      export const all: All = mock;
    `);
  });

  it("a function's mock needs only its public members", async () => {
    await checkTypes(`
      import type { Resumable } from "@claimlock/client/effects";
      type Checkout = Resumable<string, number>;
      declare const mock: Pick<Checkout, "name" | "work" | "run" | "resume">;
      export const all: Pick<Checkout, keyof Checkout> = mock;
    `);
  });

  async function checkTypes(source: string): Promise<void> {
    writeFileSync(join(consumer, "consumer.ts"), source);
    const compilerOptions = {
      target: "ES2022",
      lib: ["ES2023", "ESNext.Disposable"],
      module: "NodeNext",
      strict: true,
      exactOptionalPropertyTypes: true,
      noEmit: true,
      types: ["node"],
      skipLibCheck: true,
    };
    writeFileSync(join(consumer, "tsconfig.json"), JSON.stringify({ compilerOptions, files: ["consumer.ts"] }));
    await run(process.execPath, [join(PACKAGE, "node_modules/.bin/tsc"), "-p", consumer]).catch((error) => {
      assert.fail(`${error.stdout}`);
    });
  }
});
