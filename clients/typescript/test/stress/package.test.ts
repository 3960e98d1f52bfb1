import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { after, before, describe, it } from "node:test";
import { promisify } from "node:util";
import { PACKAGE, service } from "../support.js";

const run = promisify(execFile);

interface Manifest {
  exports: Record<string, string>;
  dependencies?: Record<string, string>;
  peerDependencies?: Record<string, string>;
}

const manifestOf = (folder: string): Manifest => JSON.parse(readFileSync(join(folder, "package.json"), "utf8"));
const MODULES = join(PACKAGE, "node_modules");

/** What a package needs at work, and what those need. */
function needs(folder: string, found = new Map<string, string>()): Map<string, string> {
  for (const name of Object.keys(manifestOf(folder).dependencies ?? {})) {
    if (!found.has(name)) {
      found.set(name, `file:${join(MODULES, name)}`);
      needs(join(MODULES, name), found);
    }
  }
  return found;
}

describe("the package", () => {
  const folder = mkdtempSync(join(tmpdir(), "claimlock-package-"));
  const consumer = join(folder, "consumer");
  const entries = Object.keys(manifestOf(PACKAGE).exports).filter((entry) => !entry.endsWith(".json"));

  before(async () => {
    const pack = ["pack", "--ignore-scripts", "--json", "--pack-destination", folder];
    const { stdout } = await run("npm", pack, { cwd: PACKAGE });
    const [{ filename }] = JSON.parse(stdout);
    mkdirSync(consumer);
    // From what is installed here, as a test is not to depend on a registry; and nothing else that is.
    const dependencies = {
      "@claimlock/client": `file:${join(folder, filename)}`,
      ...Object.fromEntries(needs(PACKAGE)),
    };
    writeFileSync(join(consumer, "package.json"), JSON.stringify({ private: true, type: "module", dependencies }));
    await run("npm", ["install", "--offline", "--install-links", "--ignore-scripts", "--no-audit", "--no-fund"], {
      cwd: consumer,
    });
  });

  after(() => rmSync(folder, { recursive: true }));

  const link = (...names: string[]) => {
    for (const name of names.filter((one) => !existsSync(join(consumer, "node_modules", one)))) {
      const path = join(consumer, "node_modules", name);
      mkdirSync(dirname(path), { recursive: true });
      symlinkSync(join(MODULES, name), path);
    }
  };

  const imported = (entry: string) => {
    const name = JSON.stringify(`@claimlock/client${entry.slice(1)}`);
    const script = `console.log(Object.keys(await import(${name})).length)`;
    return run(process.execPath, ["--input-type=module", "-e", script], { cwd: consumer });
  };

  it("holds what is built, what it is about and its licence, and no tests", async () => {
    const installed = join(consumer, "node_modules/@claimlock/client");
    assert(existsSync(join(installed, "README.md")));
    assert(existsSync(join(installed, "LICENSE")));
    assert(existsSync(join(installed, "dist/src/index.d.ts")));
    assert(!existsSync(join(installed, "dist/test")));
    assert(!existsSync(join(installed, "dist/conformance")));
  });

  it("is imported where nothing but its dependencies is installed", async () => {
    for (const entry of [".", "./testing"]) {
      const { stdout } = await imported(entry);
      assert(Number(stdout) > 0, entry);
    }
  });

  it("has types that stand alone", async () => {
    link("@types/node", "undici-types");
    const source = `
      import { Claimlock, StoredResponse, LeaseLost, type Attempt, type Claim } from "@claimlock/client";
      import { startClaimlock, TestProxy, fixedTokens } from "@claimlock/client/testing";

      export async function use(claim: Claim): Promise<bigint> {
        await using service = await startClaimlock();
        await using client = new Claimlock({ endpoint: service.endpoint });
        const { value, replayed } = await client.idempotent({ key: "k", json: { a: 1 } }, async () => ({ n: 1 }));
        const n: number = value.n;
        const attempt: Attempt = await client.begin({ key: "k" });
        if (attempt.outcome === "inFlight") {
          attempt.retryAfter.toFixed();
        }
        await using lock = await client.lock("resource", { wait: 1000 });
        await claim.complete(new StoredResponse(201, "", [["x", "y"]]));
        if (lock.signal.reason instanceof LeaseLost) {
          throw lock.signal.reason;
        }
        using tokens = fixedTokens();
        // @ts-expect-error: an option that there is not
        await client.lock("resource", { waits: 1000 });
        return replayed ? lock.fencingToken : BigInt(n + tokens.made.length);
      }
      export const proxy: Promise<TestProxy> = TestProxy.start("http://127.0.0.1:7420");
    `;
    await checkTypes(source, { skipLibCheck: false });
  });

  it("has a README whose examples are right", async () => {
    link("@types/node", "undici-types", "@types/express");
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
      await checkTypes(`${named}${imports}${given}${client}\n${rest}\nexport {};`, { skipLibCheck: true });
    }
  });

  it("has a README whose first claim and first lock run as they are written", async () => {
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
    assert.match(await output("A first lock"), /^nobody else is at it \d+n\n$/);
  });

  it("is imported, with every entry, where the frameworks are installed", async () => {
    link(...Object.keys(manifestOf(PACKAGE).peerDependencies ?? {}), "@types/express");
    for (const entry of entries) {
      const { stdout } = await imported(entry);
      assert(Number(stdout) > 0, entry);
    }
    const names = entries.map((entry) => JSON.stringify(`@claimlock/client${entry.slice(1)}`));
    const imports = names.map((name, at) => `export * as entry${at} from ${name};`);
    await checkTypes(imports.join("\n"), { skipLibCheck: true });
  });

  async function checkTypes(source: string, options: object): Promise<void> {
    writeFileSync(join(consumer, "consumer.ts"), source);
    const compilerOptions = {
      target: "ES2022",
      lib: ["ES2023", "ESNext.Disposable"],
      module: "NodeNext",
      strict: true,
      exactOptionalPropertyTypes: true,
      noEmit: true,
      types: ["node"],
      ...options,
    };
    writeFileSync(join(consumer, "tsconfig.json"), JSON.stringify({ compilerOptions, files: ["consumer.ts"] }));
    await run(process.execPath, [join(MODULES, "typescript/bin/tsc"), "-p", consumer]).catch((error) => {
      assert.fail(`${error.stdout}`);
    });
  }
});
