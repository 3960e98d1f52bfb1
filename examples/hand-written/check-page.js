/**
 * Holds docs/guides/migrate-from-redis-code.md to the code: what it quotes stands in these files, and what it says a run prints is what the run is held
 * to, for each fault.
 *
 *   node hand-written/check-page.js
 */
import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { FAULTS, fault, SIDES } from "./faults/index.js";

const read = (path) => readFileSync(new URL(path, import.meta.url), "utf8");
const folder = (path) => readdirSync(new URL(path, import.meta.url)).map((name) => read(`${path}${name}`));

const page = read("../../docs/guides/migrate-from-redis-code.md");
const blocks = [...page.matchAll(/^```(\w+)\n(.*?)^```$/gms)].map(([, language, text]) => ({ language, text }));
const inLanguage = (wanted) => blocks.filter(({ language }) => language === wanted).map(({ text }) => text);

const sources = [...folder("./hand/"), ...folder("./claimlock/")];
const quoted = inLanguage("js");
for (const text of quoted) {
  assert.ok(
    sources.some((source) => source.includes(text)),
    `in no file:\n${text}`,
  );
}
for (const source of sources) {
  assert.ok(
    quoted.some((text) => source.includes(text)),
    `not on the page:\n${source}`,
  );
}

const told = await Promise.all(FAULTS.map(fault));
const shown = told.map(({ title, told }) => `| ${[title, ...SIDES.map((side) => told[side])].join(" | ")} |`);
const tables = page.split("\n\n").filter((block) => block.startsWith("| Scenario |"));
const rows = tables.flatMap((table) => table.trimEnd().split("\n").slice(2));
assert.deepEqual(rows, shown);
console.log(`${quoted.length} quotations, and the outcomes of ${shown.length} faults`);
