import { mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import ts from "typescript";
import { PACKAGE } from "../support.js";

/** A temporary project with each example of docs/steps.md, in the file that its first line names, and compiled. */
export const recipes = mkdtempSync(join(tmpdir(), "claimlock-recipes-"));
process.on("exit", () => rmSync(recipes, { recursive: true }));

for (const name of ["package.json", "dist", "node_modules"]) {
  symlinkSync(join(PACKAGE, name), join(recipes, name));
}
const page = readFileSync(join(PACKAGE, "docs/steps.md"), "utf8");
for (const [, source = "", name] of page.matchAll(/^```ts\n(\/\/ (\S+)\.ts\n.*?)^```$/gms)) {
  const compiled = ts.transpile(source, {
    target: ts.ScriptTarget.ES2025,
    module: ts.ModuleKind.ES2022,
    experimentalDecorators: true,
  });
  writeFileSync(join(recipes, `${name}.ts`), source);
  writeFileSync(join(recipes, `${name}.js`), compiled);
}

export const recipe = (name: string) => import(join(recipes, `${name}.js`));
