import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { join } from "node:path";
import { test } from "node:test";
import { problem } from "../../src/http/problem.js";
import { PACKAGE } from "../support.js";

test("problems.md lists every kind", async () => {
  const page = await readFile(join(PACKAGE, "../../docs/problems.md"), "utf8");
  const rows = [...page.matchAll(/^\| \[([a-z-]+)\]\(#\1\) \| (\d+) \|/gm)].map(([, kind, status]) => [
    kind,
    Number(status),
  ]);
  const sections = [...page.matchAll(/^## ([a-z-]+)$/gm)].map(([, kind]) => kind);
  const source = await readFile(join(PACKAGE, "src/http/problem.ts"), "utf8");
  const kinds = [...source.matchAll(/^ {2}"?([a-z-]+)"?: \{ status/gm)].map(
    ([, kind]) => kind as Parameters<typeof problem>[0],
  );
  // Django has to answer a request that was cut off; under Node.js there is nobody left to be answered.
  const ofOthers = [["body-cut-off", 400]];
  const expected = [...kinds.map((kind) => [kind, problem(kind, "", "").status]), ...ofOthers];
  assert.ok(kinds.length > 10);
  assert.deepEqual(rows.sort(), expected.sort());
  assert.deepEqual(sections.sort(), expected.map(([kind]) => kind).sort());
});
