import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";
import { PACKAGE } from "../support.js";
import { extractExamples } from "../web/examples.js";

const run = promisify(execFile);

test("web examples type-check", async () => {
  const folder = await extractExamples("ts");
  const config = {
    extends: join(PACKAGE, "tsconfig.json"),
    compilerOptions: { composite: false, noEmit: true, noUnusedLocals: false, rootDir: folder },
    include: ["*.ts"],
  };
  await writeFile(join(folder, "tsconfig.json"), JSON.stringify(config));
  const failure = await run(process.execPath, [join(PACKAGE, "node_modules/typescript/bin/tsc"), "-p", folder]).then(
    () => "",
    (error: { stdout: string }) => error.stdout,
  );
  await rm(folder, { recursive: true });
  assert.equal(failure, "");
});
