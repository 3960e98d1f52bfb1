import assert from "node:assert/strict";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { resolveSettings } from "../src/settings.js";

test("credential and PEM file encodings", (t) => {
  const directory = mkdtempSync(join(tmpdir(), "claimlock-"));
  t.after(() => rmSync(directory, { recursive: true }));
  const file = join(directory, "file");
  const text = "\ufefftoken\r\n\r\n";
  for (const saved of [Buffer.from(text), Buffer.from(text, "utf16le"), Buffer.from(text, "utf16le").swap16()]) {
    writeFileSync(file, "old");
    const { credential, tls } = resolveSettings({ endpoint: "https://host", credentialFile: file, caFile: file });
    writeFileSync(file, "token\r\n\r\n");
    assert.ok(tls?.reload());
    writeFileSync(file, saved);
    assert.ok(credential.hasRotatedSince(0));
    assert.equal(credential.value, "token");
    assert.equal(tls?.reload(), false, "the decoded text is the same");
  }
});
