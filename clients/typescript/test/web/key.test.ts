import assert from "node:assert/strict";
import { test } from "node:test";
import { headerValues, MalformedKey, parseKey } from "../../src/http/key.js";

test("missing header", () => assert.equal(parseKey([]), undefined));

test("quoted keys follow RFC 8941", () => {
  const keys: Record<string, string> = {
    '"foo bar"': "foo bar",
    '"   "': "   ",
    '"foo \\"bar\\" \\\\ baz"': 'foo "bar" \\ baz',
    '"a";p=1': "a",
    '"a"; p=1;q="x"': "a",
    ' "a"\t': "a",
    [`"${"\\\\".repeat(255)}"`]: "\\".repeat(255),
  };
  for (const [value, key] of Object.entries(keys)) {
    assert.equal(parseKey([value]), key);
  }
});

test("bare key characters", () => {
  const allowed = Array.from({ length: 0x7e - 0x21 + 1 }, (_, at) => String.fromCharCode(0x21 + at)).filter(
    (character) => !'",;\\'.includes(character),
  );
  for (const character of allowed) {
    assert.equal(parseKey([`x${character}`]), `x${character}`);
    assert.equal(parseKey([character]), character);
  }
  assert.equal(parseKey(["x".repeat(255)])?.length, 255);
});

test("malformed keys", () => {
  const malformed = [
    "",
    '""',
    " ",
    "a b",
    "a,b",
    "a;p=1",
    "a\\b",
    'a"b',
    "ü",
    "a\tb",
    "a\x7f",
    '"ü"',
    '"a\tb"',
    '"a\x7fb"',
    '"a\nb"',
    '"foo',
    '"foo \\,"',
    '"foo \\"',
    '"foo \\',
    '"a" x',
    '"a";',
    '"a" ;p=1',
    '"a", "b"',
    '"a""b"',
    "x".repeat(256),
    `"${"x".repeat(256)}"`,
  ];
  for (const value of malformed) {
    assert.throws(() => parseKey([value]), MalformedKey, JSON.stringify(value));
  }
});

test("repeated headers in any case", () => {
  const raw = ["Idempotency-Key", "a", "Host", "b", "idempotency-KEY", "c"];
  assert.deepEqual(headerValues(raw, "idempotency-key"), ["a", "c"]);
  // A header value is not mistaken for a name.
  assert.deepEqual(headerValues(["Host", "Idempotency-Key", "X", "a"], "Idempotency-Key"), []);
});
