import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import type { IncomingMessage } from "node:http";
import { test } from "node:test";
import express, { type ErrorRequestHandler, type RequestHandler } from "express";
import { idempotency, idempotencyErrors } from "../../src/express.js";
import { begin, eventually, gate, kindOf, send, serve, world } from "./support.js";

const here = world();

/** An application with one protected handler, followed by further middleware. */
function app(handler: RequestHandler, ...after: ErrorRequestHandler[]) {
  const protect = idempotency({ client: here.client, onLeaseOver: "takeOver", shared: true });
  const made = express().set("env", "test").post("/", protect, handler);
  for (const layer of after) {
    made.use(layer);
  }
  return made;
}

test("a status set after end is ignored", async (t) => {
  const { port, close } = await serve(
    app((_req, res) => {
      res.statusMessage = "Made";
      res.status(201).json({ made: true });
      res.statusMessage = "Broken";
      res.status(500);
    }),
  );
  t.after(close);
  const key = randomUUID();
  const first = await send(port, { key });
  assert.deepEqual([first.status, first.statusMessage, first.text], [201, "Made", '{"made":true}']);
  const second = await send(port, { key });
  assert.deepEqual([second.status, second.isReplay, second.text], [201, true, '{"made":true}']);
});

test("a late error handler changes nothing", async (t) => {
  const answered: ErrorRequestHandler = (_error, _req, res, _next) => {
    try {
      res.status(500).json({ failed: true });
    } catch (error) {
      assert.equal((error as NodeJS.ErrnoException).code, "ERR_HTTP_HEADERS_SENT");
    }
  };
  let runs = 0;
  const handler: RequestHandler = async (_req, res) => {
    res.status(201).json({ runs: ++runs });
    throw new Error("after the response");
  };
  const { port, close } = await serve(app(handler, idempotencyErrors(), answered));
  t.after(close);
  const key = randomUUID();
  for (const isReplay of [false, true]) {
    const answer = await send(port, { key });
    assert.deepEqual([answer.status, answer.isReplay, answer.text], [201, isReplay, '{"runs":1}']);
  }
});

for (const when of ["before a large response", "under backpressure"]) {
  test(`survives a disconnect ${when}`, { timeout: 30_000 }, async (t) => {
    const begun = gate();
    const gone = gate();
    let ended = 0;
    const handler: RequestHandler = async (_req, res) => {
      begun.open();
      if (when.startsWith("before")) {
        await gone.opened;
      }
      for (let piece = 0; piece < 64; piece += 1) {
        if (!res.write(Buffer.alloc(256 * 1024))) {
          await once(res, "drain");
        }
      }
      res.end(() => {});
      ended += 1;
    };
    const { port, close } = await serve(app(handler));
    t.after(close);
    const key = randomUUID();
    const request = begin(port, { key });
    request.on("error", () => {});
    await begun.opened;
    if (when.startsWith("before")) {
      request.destroy();
      await new Promise((resolve) => request.once("close", resolve));
    } else {
      const [response] = (await once(request, "response")) as [IncomingMessage];
      response.on("error", () => {});
      response.pause();
      request.socket?.destroy();
    }
    gone.open();
    await eventually("the handler ends", () => ended === 1);
    const answer = await eventually("it is stored that it is done", async () => {
      const next = await send(port, { key });
      return kindOf(next) !== "in-flight" && next;
    });
    assert.equal(kindOf(answer), "response-gone");
    assert.equal(ended, 1);
  });
}
