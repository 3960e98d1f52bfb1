import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";
import { recipes } from "../effects/recipes.js";
import { PACKAGE } from "../support.js";
import { extractExamples } from "../web/examples.js";

const run = promisify(execFile);

test("web examples type-check", async (t) => {
  const folder = await extractExamples("ts");
  t.after(() => rm(folder, { recursive: true }));
  await checkTypes(folder);
});

test("step recipes type-check", () => checkTypes(recipes));

async function checkTypes(folder: string): Promise<void> {
  const config = {
    extends: join(PACKAGE, "tsconfig.json"),
    compilerOptions: { composite: false, noEmit: true, noUnusedLocals: false, rootDir: folder },
    include: ["*.ts"],
  };
  await writeFile(join(folder, "tsconfig.json"), JSON.stringify(config));
  const failure = await run(process.execPath, [join(PACKAGE, "node_modules/.bin/tsc"), "-p", folder]).then(
    () => "",
    (error: { stdout: string }) => error.stdout,
  );
  assert.equal(failure, "");
}
