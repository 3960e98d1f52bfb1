import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";
import { brotliCompressSync, deflateSync, gzipSync, zstdCompressSync } from "node:zlib";
import { negotiate } from "../../src/http/encoding.js";
import { FormHasher, sha256 } from "../../src/http/form.js";
import { problem } from "../../src/http/problem.js";
import { routingRedirect } from "../../src/http/redirect.js";
import { scopeText } from "../../src/http/scope.js";
import { StoredResponse } from "../../src/types.js";

test("user IDs become scopes", () => {
  const objects = [randomUUID(), "507f1f77bcf86cd799439011"].map((id) => ({ toString: () => id }));
  for (const id of ["anna", " a ", "nullable", 0, -1, 2n ** 70n, ...objects]) {
    assert.equal(scopeText(id), String(id));
  }
  for (const id of ["jürgen@example.com", "😀", "a\n", "utf8-sha256:00"]) {
    assert.equal(scopeText(id), `utf8-sha256:${sha256(id).toString("hex")}`);
  }
});

test("rejects ambiguous scopes", () => {
  const values = [null, undefined, true, 1.5, Number.NaN, 2 ** 53, {}, Object.create(null), [1], () => 1, Symbol()];
  const texts = "| \t|None|null|undefined|NaN|<nil>|AnonymousUser|ü:[object Promise]|<User object at 0x7f>|\ud800";
  for (const value of [...values, ...texts.split("|")]) {
    assert.throws(() => scopeText(value), /does not identify a user/);
  }
});

test("decodes a replay only if needed", async () => {
  const gzip = gzipSync("text");
  for (const [coding, body, accept, vary, isDecoded] of [
    ["gzip", gzip, ["identity"], "", true],
    ["gzip", gzip, [""], "", true],
    ["gzip", gzip, ["*", "gzip; q=0.0"], "", true],
    ["gzip", gzip, ["*;q=0, GZIP;q=0.1"], "", false],
    ["gzip", gzip, ["*"], "", false],
    ["gzip", gzip, [], "Origin", false],
    ["gzip", gzip, [], "Origin, Accept-Encoding", true],
    ["deflate", deflateSync("text"), ["gzip"], "", true],
    ["gzip, br", brotliCompressSync(gzip), ["gzip"], "", true],
    ["zstd", zstdCompressSync("text"), ["gzip"], "", true],
    ["zstd", zstdCompressSync("text").subarray(0, -1), ["gzip"], "", false],
    ["zstd", zstdCompressSync(Buffer.alloc(33 << 20)), ["gzip"], "", false],
    ["unknown", gzip, ["identity"], "", false],
    ["gzip", gzip.subarray(0, 12), ["identity"], "", false],
    ["gzip", gzipSync(Buffer.alloc(33 << 20)), ["identity"], "", false],
  ] as const) {
    const stored = new StoredResponse(200, body, Object.entries({ "Content-Encoding": coding, vary, ETag: '"1"' }));
    const decoded = new StoredResponse(200, Buffer.from("text"), Object.entries({ vary, ETag: 'W/"1"' }));
    assert.deepEqual(await negotiate(stored, accept), isDecoded ? decoded : stored, `${coding} for ${accept}`);
  }
});

test("a failing problemBody falls back", async (t) => {
  const warn = t.mock.method(process, "emitWarning", () => {});
  const response = problem("mismatch", "", "");
  for (const broken of [() => assert.fail(), () => Promise.reject(), () => undefined, () => 1n]) {
    assert.equal(await response.format(broken, {}), response);
  }
  assert.equal(warn.mock.callCount(), 4);
});

const part = (parameters: string, content = "1") =>
  `--cut\r\nContent-Disposition: form-data${parameters}\r\n\r\n${content}\r\n`;
const END = "--cut--\r\n";

function digest(body: string, chunkSize = 1 << 20) {
  const hasher = FormHasher.for('Multipart/Form-Data; boundary="cut"');
  assert.ok(hasher);
  const bytes = Buffer.from(body);
  for (let at = 0; at < bytes.length; at += chunkSize) {
    hasher.feed(bytes.subarray(at, at + chunkSize));
  }
  return hasher.digest();
}

test("form digests ignore chunking", () => {
  const tricky = "-\r\r\n--cu\r\n\r\n-x\r\n--c\r";
  const body = [
    part('; name="a"; filename="à\\".txt"\r\nContent-Type: Text/CSV; charset=utf-8', tricky),
    part("; name=b\r\nContent-Type: text/html", ""),
    part("; name=a; filename=ä; filename*=utf-8''%C3%A4"),
    END,
  ].join("");
  // H("b") sorts before H("a").
  const fields = ["b", "", "", "", "a", 'à".txt', "text/csv", tricky, "a", "ä", "text/plain", "1"];
  const expected = sha256(Buffer.concat([Buffer.from("multipart/form-data"), ...fields.map(sha256)]));
  for (let size = 1; size <= body.length; size++) {
    assert.deepEqual(digest(body, size), expected, `chunks of ${size}`);
  }
});

test("ambiguous forms have no digest", () => {
  const good = part("; name=a");
  for (const body of [
    "",
    END,
    good,
    `${good}--cut`,
    ...[
      "",
      "; name=a; name=b",
      '; name=a; filename=""',
      "; name=a; filename=x; filename*=utf-8''y",
      '; name="a"b',
      "; name=a\r\nContent-Transfer-Encoding: base64",
    ].map((bad) => good + part(bad) + END),
    `${good}--cut\r\n\r\nno headers\r\n${END}`,
    `${good}--cut\r\nContent-Type: unfinished\r\n${END}`,
    `${good}--cutlery\r\n\r\nmore\r\n${END}`,
    `${good}--cut--more\r\n${good}${END}`,
    `${good}--cut-\r\n${END}`,
    good + END + good + END,
  ]) {
    for (const size of [1, 7, 1000]) {
      assert.equal(digest(body, size), undefined, JSON.stringify(body));
    }
  }
  assert.equal(digest(part(`; name=${"a".repeat(100_000)}`) + END), undefined);
  assert.equal(digest(good.repeat(10_001) + END), undefined);
  assert.ok(digest(good.repeat(10_000) + END));
});

test("only a canonicalising 307 is routing", () => {
  const isRouting = (locations: string) => {
    const headers = locations.split(" ").map((location) => ["Location", location] as const);
    return routingRedirect({ status: 307, headers, body: undefined }, "http://shop.test/a?q") !== undefined;
  };
  const routing = ["/a/?q", "%61/?%71", "https://shop.test/a?q", "//www.shop.test/a?q"];
  const others = ["", "/a?q", "http://SHOP.test:80/a?q", "/a/", "/b?q", "/a/?q#", "http://[", "/a/?q /a/?q"];
  assert.deepEqual([...routing, ...others].filter(isRouting), routing);
});
