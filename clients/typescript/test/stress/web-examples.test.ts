import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdtemp, readFile, rm, symlink, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";
import { PACKAGE } from "../support.js";

const run = promisify(execFile);

/** What the examples of each section take for granted. */
const GIVEN: Record<string, string> = {
  "@claimlock/client/express": `
    declare global { namespace Express { interface Request { user: { id: string } } } }
    declare const app: import("express").Express;
    declare function pay(order: unknown, options: { idempotencyKey: string | undefined }): Promise<object>;`,
  "@claimlock/client/fastify": `
    declare module "fastify" { interface FastifyRequest { user: { id: string } } }
    declare const app: import("fastify").FastifyInstance;
    declare const report: import("fastify").RouteHandlerMethod, search: import("fastify").RouteHandlerMethod;`,
  "@claimlock/client/nest": `
    import { Body, Controller, Module, Param, Post } from "@nestjs/common";
    import type { HeldLock } from "@claimlock/client";
    declare class Order {}
    declare function pay(order: Order, options: { idempotencyKey: string }): Promise<object>;
    declare function shipped(id: string, options: { fencingToken: bigint | undefined }): Promise<object>;`,
};

test("the examples of the page on web frameworks fit the types", async () => {
  const page = await readFile(join(PACKAGE, "docs/web.md"), "utf8");
  const folder = await mkdtemp(join(tmpdir(), "claimlock-examples-"));
  for (const name of ["package.json", "dist", "node_modules"]) {
    await symlink(join(PACKAGE, name), join(folder, name));
  }
  const examples = [...page.matchAll(/```ts\n(.*?)```/gs)].map(([, example = ""]) => example);
  for (const [at, example] of examples.entries()) {
    const module = Object.keys(GIVEN).find((name) => example.includes(`"${name}"`));
    assert.ok(module, `an example of nothing: ${example}`);
    // The module of NestJS names its controllers before they are declared, as an application has them in another file.
    const [, head = "", controller = ""] = /(.*?)(@Controller.*)?$/s.exec(example) ?? [];
    const [imports = "", rest = ""] = head.split(/(?<=\/nest";\n)/);
    await writeFile(join(folder, `${at}.ts`), `${imports}${GIVEN[module]}\n${controller}\n${rest}\nexport {};\n`);
  }
  const config = {
    extends: join(PACKAGE, "tsconfig.json"),
    compilerOptions: { composite: false, noEmit: true, noUnusedLocals: false, rootDir: folder },
    include: [],
    files: examples.map((_, at) => join(folder, `${at}.ts`)),
  };
  await writeFile(join(folder, "tsconfig.json"), JSON.stringify(config));
  const failure = await run(process.execPath, [join(PACKAGE, "node_modules/typescript/bin/tsc"), "-p", folder]).then(
    () => "",
    (error: { stdout: string }) => error.stdout,
  );
  await rm(folder, { recursive: true });
  assert.equal(failure, "");
  assert.equal(examples.length, 3);
});
