import assert from "node:assert/strict";
import { randomBytes, randomUUID } from "node:crypto";
import { describe, test } from "node:test";
import express, { type Express, type Request, type RequestHandler, type Response } from "express";
import multer from "multer";
import { expressIn, kindOf, listen, world } from "./support.js";

const { protect } = expressIn(world());
const LIMIT = "4mb";
const JSON_TYPE = { "Content-Type": "application/json" };

/** An application with these layers that echoes the body its handler sees. */
function app(...layers: RequestHandler[]): Express {
  const made = express();
  made.post(/.*/, ...layers, async (req: Request, res: Response) => {
    let { body } = req;
    if (body === undefined && !req.readableEnded) {
      const chunks: Buffer[] = [];
      for await (const chunk of req) {
        chunks.push(chunk);
      }
      body = { read: Buffer.concat(chunks).toString("base64") };
    }
    if (body instanceof Buffer) {
      body = { bytes: body.toString("base64") };
    }
    const files = (req.files as Express.Multer.File[] | undefined)?.map((file) => [file.originalname, file.size]);
    res.json({ body: body ?? null, files });
  });
  return made;
}

const json = express.json({ limit: LIMIT });
const text = express.text({ limit: LIMIT });
const raw = express.raw({ limit: LIMIT, type: () => true });
const form = express.urlencoded({ extended: true });
const big = JSON.stringify({ text: "x".repeat(400_000) });

describe("body parser order", () => {
  const kinds: Record<string, { parser?: RequestHandler; type: string; body: string | Buffer; seen: unknown }> = {
    JSON: { parser: json, type: "application/json", body: '{"b":1,"a":[2]}', seen: { b: 1, a: [2] } },
    "large JSON": { parser: json, type: "application/json", body: big, seen: JSON.parse(big) },
    text: { parser: text, type: "text/plain", body: "some text", seen: "some text" },
    "a form": {
      parser: form,
      type: "application/x-www-form-urlencoded",
      body: "a=1&b[]=2",
      seen: { a: "1", b: ["2"] },
    },
    bytes: { parser: raw, type: "application/octet-stream", body: Buffer.from([0, 255]), seen: { bytes: "AP8=" } },
    "a stream that nobody parses": { type: "image/png", body: Buffer.from([1, 2]), seen: { read: "AQI=" } },
  };
  for (const [kind, { parser, type, body, seen }] of Object.entries(kinds)) {
    for (const isBefore of [true, false]) {
      test(`${kind}, ${isBefore ? "before" : "after"}`, async (t) => {
        const parsers = parser === undefined ? [] : [parser];
        const post = await listen(t, isBefore ? app(protect(), ...parsers) : app(...parsers, protect()));
        const headers = { "Content-Type": type };
        const first = await post({ headers, body });
        const second = await post({ headers, body });
        const other = Buffer.concat([Buffer.from(body), Buffer.from(type === "application/json" ? " " : "!")]);
        const third = await post({ headers, body: other });
        assert.deepEqual(JSON.parse(first.text).body, seen);
        assert.deepEqual([second.isReplay, second.text], [true, first.text]);
        // The server ignores JSON whitespace, except in a large body, which is sent as a digest of its bytes.
        const isSame = kind === "JSON" || (kind === "large JSON" && !isBefore);
        assert.equal(third.status, isSame ? 200 : 422);
      });
    }
  }
});

test("multer uploads are compared", async (t) => {
  const post = await listen(t, app(protect(), multer().any()));
  const upload = (content: Buffer) => {
    const head = '--cut\r\nContent-Disposition: form-data; name="one"; filename="one.bin"\r\n\r\n';
    const body = Buffer.concat([Buffer.from(head), content, Buffer.from("\r\n--cut--\r\n")]);
    return post({ body, headers: { "Content-Type": "multipart/form-data; boundary=cut" } });
  };
  const content = randomBytes(600_000);
  const first = await upload(content);
  const second = await upload(content);
  content[599_999] = (content[599_999] ?? 0) ^ 1;
  const third = await upload(content);
  assert.deepEqual(JSON.parse(first.text).files, [["one.bin", 600_000]]);
  assert.deepEqual([second.isReplay, second.text], [true, first.text]);
  assert.equal(kindOf(third), "mismatch");
});

test("a request without a body", async (t) => {
  for (const layers of [
    [protect(), json],
    [json, protect()],
  ]) {
    const post = await listen(t, app(...layers));
    const first = await post({ headers: JSON_TYPE });
    const second = await post({ headers: JSON_TYPE });
    const third = await post({ headers: JSON_TYPE, body: "{}" });
    assert.deepEqual([first.status, second.isReplay, third.status], [200, true, 422]);
  }
});

test("an empty chunked body", async (t) => {
  const post = await listen(t, app(protect(), json));
  const chunked = { ...JSON_TYPE, "Transfer-Encoding": "chunked" };
  const first = await post({ headers: chunked });
  const second = await post({ headers: chunked });
  assert.deepEqual([first.status, second.isReplay], [200, true]);
});

test("req.rawBody is compared", async (t) => {
  const keeping = express.json({
    verify: (req, _res, bytes) => {
      (req as { rawBody?: Buffer }).rawBody = bytes;
    },
  });
  const post = await listen(t, app(keeping, protect()));
  // These parse to the same value, but differ for the server because the second is not I-JSON.
  const first = await post({ headers: JSON_TYPE, body: '{"a":1}' });
  const second = await post({ headers: JSON_TYPE, body: '{"a":0,"a":1}' });
  assert.deepEqual([first.status, kindOf(second)], [200, "mismatch"]);
});

test("maxBody boundary", async (t) => {
  const post = await listen(t, app(protect({ maxBody: 1000 }), raw));
  const first = await post({ body: "x".repeat(1000) });
  const second = await post({ key: randomUUID(), body: "x".repeat(1001) });
  assert.equal(first.status, 200);
  assert.equal(kindOf(second), "body-too-large");
  assert.equal(second.headers.connection, "close");
});

test("a custom fingerprint skips the body", async (t) => {
  let readBefore: unknown;
  const fingerprint = (req: Request) => {
    readBefore = req.readableDidRead;
    return { order: req.get("x-order") };
  };
  const post = await listen(t, app(protect({ fingerprint, maxBody: 1 }), raw));
  const first = await post({ headers: { "X-Order": "1" }, body: "one" });
  const second = await post({ headers: { "X-Order": "1" }, body: "two" });
  const third = await post({ headers: { "X-Order": "2" }, body: "one" });
  assert.deepEqual([first.status, second.isReplay, third.status, readBefore], [200, true, 422, false]);
});

test("a custom operation spans paths", async (t) => {
  const post = await listen(t, app(protect({ operation: async () => "pay" })));
  const first = await post({ path: "/a" });
  const second = await post({ path: "/b" });
  assert.deepEqual([first.status, second.isReplay], [200, true]);
});

test("a custom key header", async (t) => {
  const post = await listen(t, app(protect({ header: "X-Request-Key" })));
  const headers = { "x-request-key": randomUUID() };
  const first = await post({ key: undefined, headers });
  const second = await post({ key: undefined, headers });
  const third = await post();
  assert.deepEqual([first.status, second.isReplay, kindOf(third)], [200, true, "key-missing"]);
});
