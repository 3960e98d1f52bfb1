import assert from "node:assert/strict";
import { once } from "node:events";
import type { IncomingMessage } from "node:http";
import { test } from "node:test";
import type { ErrorRequestHandler, RequestHandler } from "express";
import { idempotencyErrors } from "../../src/express.js";
import { eventually, expressIn, gate, kindOf, world } from "./support.js";

const { serveRoute } = expressIn(world());

test("a status set after end is ignored", async (t) => {
  const post = await serveRoute(t, {}, (_req, res) => {
    res.statusMessage = "Made";
    res.status(201).json({ made: true });
    res.statusMessage = "Broken";
    res.status(500);
  });
  const first = await post();
  assert.deepEqual([first.status, first.statusMessage, first.text], [201, "Made", '{"made":true}']);
  const second = await post();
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
  const post = await serveRoute(t, {}, handler, idempotencyErrors(), answered);
  for (const isReplay of [false, true]) {
    const answer = await post();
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
    const post = await serveRoute(t, {}, handler);
    const request = post.begin();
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
      const next = await post();
      return kindOf(next) !== "in-flight" && next;
    });
    assert.equal(kindOf(answer), "response-gone");
    assert.equal(ended, 1);
  });
}
