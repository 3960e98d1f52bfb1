import assert from "node:assert/strict";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { resolveSettings } from "../src/settings.js";

test("credential and PEM files are read in every encoding", (t) => {
  const directory = mkdtempSync(join(tmpdir(), "claimlock-"));
  t.after(() => rmSync(directory, { recursive: true }));
  const file = join(directory, "file");
  const text = "\ufefftoken\r\n\r\n";
  for (const saved of [Buffer.from(text), Buffer.from(text, "utf16le"), Buffer.from(text, "utf16le").swap16()]) {
    writeFileSync(file, "old");
    const { credential } = resolveSettings({ credentialFile: file });
    writeFileSync(file, saved);
    assert.ok(credential.hasRotatedSince(0));
    assert.equal(resolveSettings({ credentialFile: file, caFile: file }).ca?.toString(), "token\r\n\r\n");
  }
});
