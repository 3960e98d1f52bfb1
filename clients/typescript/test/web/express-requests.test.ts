import assert from "node:assert/strict";
import { randomBytes, randomUUID } from "node:crypto";
import { describe, test } from "node:test";
import express, { type Express, type Request, type RequestHandler, type Response } from "express";
import multer from "multer";
import { type IdempotencyOptions, idempotency } from "../../src/express.js";
import { kindOf, send, serve, world } from "./support.js";

const here = world();
const LIMIT = "4mb";
const JSON_TYPE = { "Content-Type": "application/json" };

function protect(options: Partial<IdempotencyOptions<Request>> = {}): RequestHandler {
  return idempotency({
    client: here.client,
    onLeaseOver: "takeOver",
    shared: true,
    ...options,
  } as IdempotencyOptions<Request>);
}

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
      test(`${kind}, ${isBefore ? "before" : "after"}`, async () => {
        const parsers = parser === undefined ? [] : [parser];
        const { port, close } = await serve(isBefore ? app(protect(), ...parsers) : app(...parsers, protect()));
        const key = randomUUID();
        const headers = { "Content-Type": type };
        const first = await send(port, { key, headers, body });
        const second = await send(port, { key, headers, body });
        const other = Buffer.concat([Buffer.from(body), Buffer.from(type === "application/json" ? " " : "!")]);
        const third = await send(port, { key, headers, body: other });
        await close();
        assert.deepEqual(JSON.parse(first.text).body, seen);
        assert.deepEqual([second.isReplay, second.text], [true, first.text]);
        // The server ignores JSON whitespace, except in a large body, which is sent as a digest of its bytes.
        const isSame = kind === "JSON" || (kind === "large JSON" && !isBefore);
        assert.equal(third.status, isSame ? 200 : 422);
      });
    }
  }
});

test("multer uploads are compared", async () => {
  const { port, close } = await serve(app(protect(), multer().any()));
  const key = randomUUID();
  const upload = (content: Buffer) => {
    const head = '--cut\r\nContent-Disposition: form-data; name="one"; filename="one.bin"\r\n\r\n';
    const body = Buffer.concat([Buffer.from(head), content, Buffer.from("\r\n--cut--\r\n")]);
    return send(port, { key, body, headers: { "Content-Type": "multipart/form-data; boundary=cut" } });
  };
  const content = randomBytes(600_000);
  const first = await upload(content);
  const second = await upload(content);
  content[599_999] = (content[599_999] ?? 0) ^ 1;
  const third = await upload(content);
  await close();
  assert.deepEqual(JSON.parse(first.text).files, [["one.bin", 600_000]]);
  assert.deepEqual([second.isReplay, second.text], [true, first.text]);
  assert.equal(kindOf(third), "mismatch");
});

test("a request without a body", async () => {
  for (const layers of [
    [protect(), json],
    [json, protect()],
  ]) {
    const { port, close } = await serve(app(...layers));
    const key = randomUUID();
    const first = await send(port, { key, headers: JSON_TYPE });
    const second = await send(port, { key, headers: JSON_TYPE });
    const third = await send(port, { key, headers: JSON_TYPE, body: "{}" });
    await close();
    assert.deepEqual([first.status, second.isReplay, third.status], [200, true, 422]);
  }
});

test("an empty chunked body", async () => {
  const { port, close } = await serve(app(protect(), json));
  const key = randomUUID();
  const chunked = { ...JSON_TYPE, "Transfer-Encoding": "chunked" };
  const first = await send(port, { key, headers: chunked });
  const second = await send(port, { key, headers: chunked });
  await close();
  assert.deepEqual([first.status, second.isReplay], [200, true]);
});

test("req.rawBody is compared", async () => {
  const keeping = express.json({
    verify: (req, _res, bytes) => {
      (req as { rawBody?: Buffer }).rawBody = bytes;
    },
  });
  const { port, close } = await serve(app(keeping, protect()));
  const key = randomUUID();
  // These parse to the same value, but differ for the server because the second is not I-JSON.
  const first = await send(port, { key, headers: JSON_TYPE, body: '{"a":1}' });
  const second = await send(port, { key, headers: JSON_TYPE, body: '{"a":0,"a":1}' });
  await close();
  assert.deepEqual([first.status, kindOf(second)], [200, "mismatch"]);
});

test("maxBody boundary", async () => {
  const { port, close } = await serve(app(protect({ maxBody: 1000 }), raw));
  const first = await send(port, { body: "x".repeat(1000) });
  const second = await send(port, { body: "x".repeat(1001) });
  await close();
  assert.equal(first.status, 200);
  assert.equal(kindOf(second), "body-too-large");
  assert.equal(second.headers.connection, "close");
});

test("a custom fingerprint skips the body", async () => {
  let readBefore: unknown;
  const fingerprint = (req: Request) => {
    readBefore = req.readableDidRead;
    return { order: req.get("x-order") };
  };
  const { port, close } = await serve(app(protect({ fingerprint, maxBody: 1 }), raw));
  const key = randomUUID();
  const first = await send(port, { key, headers: { "X-Order": "1" }, body: "one" });
  const second = await send(port, { key, headers: { "X-Order": "1" }, body: "two" });
  const third = await send(port, { key, headers: { "X-Order": "2" }, body: "one" });
  await close();
  assert.deepEqual([first.status, second.isReplay, third.status, readBefore], [200, true, 422, false]);
});

test("the operation is path and query", async () => {
  const router = express.Router();
  router.use(protect());
  router.post("/pay", (req, res) => void res.json({ seen: req.url }));
  const made = express();
  made.use("/eu", router).use("/us", router);
  const { port, close } = await serve(made);
  const key = randomUUID();
  const paths = ["/eu/pay", "/eu/pay", "/us/pay", "/eu/pay?a=1"];
  const statuses: number[] = [];
  for (const path of paths) {
    statuses.push((await send(port, { key, path })).status);
  }
  await close();
  assert.deepEqual(statuses, [200, 200, 422, 422]);
});

test("a custom operation spans paths", async () => {
  const { port, close } = await serve(app(protect({ operation: async () => "pay" })));
  const key = randomUUID();
  const first = await send(port, { key, path: "/a" });
  const second = await send(port, { key, path: "/b" });
  await close();
  assert.deepEqual([first.status, second.isReplay], [200, true]);
});

test("a custom key header", async () => {
  const { port, close } = await serve(app(protect({ header: "X-Request-Key" })));
  const headers = { "x-request-key": randomUUID() };
  const first = await send(port, { key: undefined, headers });
  const second = await send(port, { key: undefined, headers });
  const third = await send(port, {});
  await close();
  assert.deepEqual([first.status, second.isReplay, kindOf(third)], [200, true, "key-missing"]);
});
