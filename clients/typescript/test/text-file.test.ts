import assert from "node:assert/strict";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { type TestContext, test } from "node:test";
import { resolveSettings } from "../src/settings.js";

function temporaryFile(t: TestContext): string {
  const directory = mkdtempSync(join(tmpdir(), "claimlock-"));
  t.after(() => rmSync(directory, { recursive: true }));
  return join(directory, "file");
}

test("credential and PEM files may start with a byte order mark", (t) => {
  const file = temporaryFile(t);
  writeFileSync(file, "old");
  const { credential, tls } = resolveSettings({ endpoint: "https://host", credentialFile: file, caFile: file });
  writeFileSync(file, "token\r\n\r\n");
  assert.ok(tls?.reload());
  writeFileSync(file, "\ufefftoken\r\n\r\n");
  assert.ok(credential.hasRotatedSince(0));
  assert.equal(credential.value, "token");
  assert.equal(tls?.reload(), false, "the decoded text is the same");
});

test("an undecodable file is refused with the cause", (t) => {
  const file = temporaryFile(t);
  for (const [saved, message] of [
    [Buffer.from("\ufefftoken", "utf16le"), /not valid for encoding utf-8/],
    [Buffer.from("café", "latin1"), /not valid for encoding utf-8/],
    [Buffer.from("a\n\ufeffb"), /byte order mark/],
  ] as const) {
    writeFileSync(file, saved);
    assert.throws(() => resolveSettings({ credentialFile: file }), { reason: "SETTINGS", message });
    assert.throws(() => resolveSettings({ endpoint: "https://host", caFile: file }), { reason: "SETTINGS", message });
  }
});
