import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { createReadStream } from "node:fs";
import { rm, writeFile } from "node:fs/promises";
import http from "node:http";
import net from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { Readable } from "node:stream";
import { pipeline } from "node:stream/promises";
import { after, describe, type TestContext, test } from "node:test";
import express, { type Request, type Response } from "express";
import {
  assertTransparent,
  eventually,
  expressIn,
  gate,
  listen,
  type Overrides,
  retryUntil,
  untilConnections,
  whole,
  world,
} from "./support.js";

type Handler = (req: Request, res: Response) => unknown;

const { protect } = expressIn(world());
const file = join(tmpdir(), `claimlock-${process.pid}.txt`);
await writeFile(file, "a file\n".repeat(20_000));
after(() => rm(file));

/** Serves a handler twice: unprotected at /bare, and behind the middleware at /. */
function twice(t: TestContext, handler: Handler, more: Overrides = {}) {
  // With no header set before, Node writes those of `writeHead` as they are given.
  const made = express().disable("x-powered-by");
  made.all("/bare", handler);
  made.all("/", protect(more), handler);
  return listen(t, made);
}

const WAYS: Record<string, Handler> = {
  json: (_req, res) => res.status(201).json({ order: 1, text: "ünïcode" }),
  "send of text": (_req, res) => res.send("some text"),
  "send of bytes": (_req, res) => res.send(Buffer.from([0, 255, 10])),
  "send with a late status": (_req, res) => {
    res.type("text/plain");
    res.statusCode = 202;
    res.send("late");
  },
  sendStatus: (_req, res) => res.sendStatus(404),
  redirect: (_req, res) => res.redirect(303, "/elsewhere"),
  jsonp: (_req, res) => res.jsonp({ a: 1 }),
  "end alone": (_req, res) => res.end(),
  "end with base64": (_req, res) => res.end("w7w=", "base64"),
  "write and end": (_req, res) => {
    res.write("one,");
    res.write(Buffer.from("two,"));
    res.write(new Uint8Array(Buffer.from("three,")));
    res.end("four");
  },
  "writeHead with an object": (_req, res) => res.writeHead(201, { "X-One": "1", "X-Many": ["a", "b"] }).end("made"),
  "writeHead overriding headers": (_req, res) => {
    res.setHeader("X-One", "set");
    res.setHeader("X-Two", "set");
    res.writeHead(200, { "x-one": "written" }).end("made");
  },
  "writeHead with a raw array": (_req, res) =>
    res.writeHead(201, ["X-Many", "a", "X-Other", "1", "X-Many", "b", "Content-Type", "text/x-raw"]).end("made"),
  "writeHead with pairs": (_req, res) =>
    res
      .writeHead(201, [
        ["X-Pair", "a"],
        ["X-Other", "1"],
      ] as unknown as string[])
      .end("made"),
  "headers in arrays, and appended": (_req, res) => {
    res.setHeader("Link", ["<a>", "<b>"]);
    res.appendHeader("Link", "<c>");
    res.append("Vary", "Origin");
    res.setHeader("X-Number", 7);
    res.end("made");
  },
  "flushHeaders before the body": (_req, res) => {
    res.setHeader("X-One", "1");
    res.flushHeaders();
    setImmediate(() => res.end("after the head"));
  },
  pipe: (_req, res) => void createReadStream(file).pipe(res.type("text/plain")),
  pipeline: (_req, res) => pipeline(Readable.from(["a", "b", "c"]), res),
  sendFile: (_req, res) => res.sendFile(file, { lastModified: false }),
  "cork and uncork": (_req, res) => {
    res.cork();
    res.write("a");
    res.write("b");
    res.uncork();
    res.end("c");
  },
  "explicit Content-Length": (_req, res) => {
    res.setHeader("Content-Length", 4);
    res.write("four");
    res.end();
  },
  "no content": (_req, res) => res.status(204).end("not sent"),
  "not modified": (_req, res) => res.status(304).set("ETag", '"1"').end(),
};

describe("passthrough and replay", () => {
  for (const [way, handler] of Object.entries(WAYS)) {
    test(way, async (t) => {
      const [first, second] = await assertTransparent(await twice(t, handler));
      assert.equal(
        second.headers["content-length"],
        [204, 304].includes(first.status) ? undefined : String(first.bytes.length),
      );
    });
  }
});

test("sends the status message", async (t) => {
  const post = await twice(t, (_req, res) => res.writeHead(200, "Fine", { "X-One": "1" }).end());
  const first = await post();
  assert.equal(first.statusMessage, "Fine");
  assert.equal(first.headers["x-one"], "1");
});

test("sends trailers", async (t) => {
  const handler: Handler = (_req, res) => {
    res.setHeader("Trailer", "X-Sum");
    res.write("body");
    res.addTrailers({ "X-Sum": "4" });
    res.end();
  };
  const post = await twice(t, handler);
  const first = await post();
  const second = await post();
  assert.deepEqual({ ...first.trailers }, { "x-sum": "4" });
  assert.equal(second.text, "body");
  assert.equal(second.headers.trailer, undefined);
});

test("HEAD responses have no body", async (t) => {
  const made = express();
  made.head("/", protect({ methods: ["HEAD"] }), (_req, res) => void res.set("X-One", "1").send("a body"));
  const post = await listen(t, made);
  const first = await post({ method: "HEAD" });
  const second = await post({ method: "HEAD" });
  assert.deepEqual([first.status, first.headers["x-one"], first.headers["content-length"]], [200, "1", "6"]);
  assert.deepEqual([second.status, second.isReplay, second.headers["x-one"]], [200, true, "1"]);
});

test("response state matches plain Express", async (t) => {
  const seen: Record<string, unknown[]> = { "/bare": [], "/": [] };
  const handler: Handler = async (req, res) => {
    const note = (what: string) => seen[req.path]?.push([what, res.headersSent, res.writableEnded, res.destroyed]);
    for (const event of ["finish", "close", "prefinish", "drain"]) {
      res.on(event, () => note(event));
    }
    note("begin");
    await new Promise((resolve) => res.write("one", resolve));
    note("written");
    assert.throws(() => res.setHeader("X-Late", "1"), { code: "ERR_HTTP_HEADERS_SENT" });
    assert.throws(() => res.writeHead(200), { code: "ERR_HTTP_HEADERS_SENT" });
    await new Promise<void>((resolve) => res.end("two", resolve));
    note("ended");
    assert.equal(res.writableFinished, true);
    res.write("three", (error) => note(String((error as NodeJS.ErrnoException).code)));
    res.on("error", () => {});
  };
  const post = await twice(t, handler);
  for (const path of ["/bare", "/"]) {
    const { text } = await post({ path });
    assert.equal(text, "onetwo");
    await eventually(`close of ${path}`, () => seen[path]?.some((one) => (one as string[])[0] === "close"));
  }
  assert.deepEqual(seen["/"], seen["/bare"]);
});

test("rejects a write after end", async (t) => {
  const codes: unknown[] = [];
  const handler: Handler = (_req, res) => {
    res.on("error", (error: NodeJS.ErrnoException) => codes.push(error.code));
    res.end("all");
    assert.equal(res.writableEnded, true);
    assert.equal(res.writableFinished, false);
    res.write("more", (error) => codes.push((error as NodeJS.ErrnoException).code));
    res.end();
  };
  const post = await twice(t, handler);
  const first = await post();
  assert.equal(first.text, "all");
  assert.deepEqual(codes, ["ERR_STREAM_WRITE_AFTER_END", "ERR_STREAM_WRITE_AFTER_END"]);
});

test("rejects an invalid write at once", async (t) => {
  const handler: Handler = (_req, res) => {
    assert.throws(() => res.write(7 as unknown as string), { code: "ERR_INVALID_ARG_TYPE" });
    assert.throws(() => res.write(null as unknown as string), { code: "ERR_STREAM_NULL_VALUES" });
    assert.throws(() => res.writeHead(7), { code: "ERR_HTTP_INVALID_STATUS_CODE" });
    assert.throws(() => res.writeHead(200, { "X-Bad": "a\nb" }), { code: "ERR_INVALID_CHAR" });
    res.end("fine");
  };
  const post = await twice(t, handler);
  const first = await post();
  assert.deepEqual([first.status, first.text], [200, "fine"]);
});

test("copies a reused buffer", async (t) => {
  const handler: Handler = async (_req, res) => {
    const buffer = Buffer.alloc(3);
    for (const text of ["one", "two"]) {
      buffer.write(text);
      await new Promise((resolve) => res.write(buffer, resolve));
    }
    buffer.fill(0);
    res.end();
  };
  const post = await twice(t, handler);
  const { text } = await post();
  assert.equal(text, "onetwo");
});

describe("an oversized response", () => {
  const size = 8 * 1024 * 1024;

  test("respects backpressure", async (t) => {
    let written = 0;
    const handler: Handler = async (_req, res) => {
      for (; written < size; written += 64 * 1024) {
        if (!res.write(Buffer.alloc(64 * 1024, "x"))) {
          await once(res, "drain");
        }
      }
      res.end();
    };
    const post = await twice(t, handler, { maxResponse: 100_000 });
    const request = post.begin();
    const [response] = (await once(request, "response")) as [http.IncomingMessage];
    response.pause();
    const stands = await eventually("the handler waits", async () => {
      const before = written;
      await new Promise((resolve) => setTimeout(resolve, 300));
      return written === before && written;
    });
    assert.ok(stands < size, "it wrote all of it to nobody");
    const first = await whole(response);
    const second = await post();
    assert.equal(first.bytes.length, size);
    assert.deepEqual(
      [second.status, JSON.parse(second.text).type],
      [409, "https://claimlock.io/problems/response-gone"],
    );
  });

  test("calls each write callback", async (t) => {
    const handler: Handler = async (_req, res) => {
      for (let at = 0; at < 40; at += 1) {
        await new Promise((resolve) => res.write(String(at % 10), resolve));
      }
      res.end("!");
    };
    const post = await twice(t, handler, { maxResponse: 10 });
    const first = await post();
    assert.equal(first.text, `${"0123456789".repeat(4)}!`);
  });

  test("keeps length and status message", async (t) => {
    const handler: Handler = (_req, res) => {
      res.writeHead(200, "Big", { "Content-Length": 3000 });
      res.write("x".repeat(1500));
      res.end("y".repeat(1500));
    };
    const post = await twice(t, handler, { maxResponse: 1000 });
    const first = await post();
    assert.deepEqual([first.statusMessage, first.headers["content-length"], first.bytes.length], ["Big", "3000", 3000]);
  });
});

test("keep-alive across all outcomes", async (t) => {
  const sockets = new Set<number | undefined>();
  const post = await twice(t, (_req, res) => res.status(201).json({ made: true }));
  const agent = new http.Agent({ keepAlive: true, maxSockets: 1 });
  const statuses: number[] = [];
  for (const sending of [
    { body: "a" },
    { body: "a" },
    { body: "b" },
    { key: "not a key", body: "x".repeat(50_000) },
    { key: undefined, body: "y".repeat(50_000) },
    { key: randomUUID(), body: "c" },
    { body: "a" },
  ]) {
    const request = post.begin({ ...sending, agent });
    request.once("socket", (socket: net.Socket) => sockets.add(socket.localPort));
    const [response] = (await once(request, "response")) as [http.IncomingMessage];
    sockets.add(response.socket.localPort);
    statuses.push((await whole(response)).status);
  }
  agent.destroy();
  assert.deepEqual(statuses, [201, 201, 422, 400, 400, 201, 201]);
  sockets.delete(undefined);
  assert.equal(sockets.size, 1);
});

test("pipelined responses stay in order", async (t) => {
  const post = await twice(
    t,
    (req, res) => void setTimeout(() => res.end(`for ${req.query.at}.`), 100 - 20 * Number(req.query.at)),
  );
  const socket = net.connect(post.port, "127.0.0.1");
  for (const at of [0, 1, 2, 3]) {
    socket.write(
      `POST /?at=${at} HTTP/1.1\r\nHost: here\r\nIdempotency-Key: ${randomUUID()}\r\nContent-Length: 0\r\n\r\n`,
    );
  }
  let received = "";
  socket.on("data", (data) => {
    received += data;
  });
  await eventually("four answers", () => received.match(/for /g)?.length === 4);
  socket.destroy();
  assert.deepEqual(received.match(/for \d/g), ["for 0", "for 1", "for 2", "for 3"]);
});

describe("client disconnects", () => {
  const ways: Record<string, (res: Response) => unknown> = {
    json: (res) => res.json({ done: true }),
    sendFile: (res) => res.sendFile(file),
    pipe: (res) => createReadStream(file).pipe(res),
    pipeline: (res) => pipeline(createReadStream(file), res),
    "write and end": (res) => {
      res.write("a");
      res.end("b");
    },
  };
  for (const [way, respond] of Object.entries(ways)) {
    test(`stores a response sent by ${way}`, async (t) => {
      const goOn = gate();
      let runs = 0;
      let closes = 0;
      const handler: Handler = async (_req, res) => {
        runs += 1;
        res.once("close", () => {
          closes += 1;
        });
        await goOn.opened;
        await respond(res);
      };
      const post = await twice(t, handler);
      const request = post.begin();
      await eventually("the handler runs", () => runs === 1);
      request.destroy();
      await untilConnections(post, 0);
      goOn.open();
      const second = await retryUntil(post, 200);
      await eventually("close", () => closes === 1);
      assert.deepEqual([second.isReplay, runs], [true, 1]);
    });
  }

  test("stores a piped response", async (t) => {
    const goOn = gate();
    let runs = 0;
    const handler: Handler = (_req, res) => {
      runs += 1;
      async function* parts() {
        yield "one,";
        await goOn.opened;
        yield "two";
      }
      return pipeline(Readable.from(parts()), res);
    };
    const post = await twice(t, handler);
    const request = post.begin();
    await eventually("the handler runs", () => runs === 1);
    request.destroy();
    await untilConnections(post, 0);
    goOn.open();
    const second = await retryUntil(post, 200);
    assert.deepEqual([second.text, runs], ["one,two", 1]);
  });

  for (const [way, respond] of Object.entries({
    pipe: (res: Response) => Readable.from(endless()).pipe(res),
    pipeline: (res: Response) => pipeline(Readable.from(endless()), res),
  })) {
    test(`completes if oversized: ${way}`, async (t) => {
      let runs = 0;
      const post = await twice(
        t,
        (_req, res) => {
          runs += 1;
          return respond(res);
        },
        { maxResponse: 1000 },
      );
      const request = post.begin();
      const [response] = (await once(request, "response")) as [http.IncomingMessage];
      response.on("error", () => {});
      await once(response, "readable");
      request.destroy();
      const second = await retryUntil(post, "response-gone");
      assert.deepEqual([second.status, runs], [409, 1]);
    });
  }

  test("completes if the source is destroyed", async (t) => {
    let runs = 0;
    const handler: Handler = (req, res) => {
      runs += 1;
      const source = Readable.from(endless());
      source.on("error", () => {});
      req.socket.once("close", () => source.destroy());
      source.pipe(res.status(201));
    };
    const post = await twice(t, handler, { maxResponse: 100_000_000 });
    const request = post.begin();
    await eventually("the handler runs", () => runs === 1);
    request.destroy();
    const second = await retryUntil(post, "response-gone");
    assert.deepEqual([second.status, runs], [409, 1]);
  });

  test("a waiter leaks nothing", async (t) => {
    const goOn = gate();
    let runs = 0;
    const made = express();
    made.post("/", protect({ wait: 20_000 }), async (_req, res) => {
      runs += 1;
      await goOn.opened;
      res.sendStatus(503);
    });
    const post = await listen(t, made);
    const first = post();
    await eventually("the handler runs", () => runs === 1);
    const waiting = post.begin();
    await untilConnections(post, 2);
    waiting.destroy();
    await untilConnections(post, 1);
    goOn.open();
    assert.equal((await first).status, 503);
    assert.equal(runs, 1);
    assert.equal((await post()).status, 503);
    assert.equal(runs, 2);
  });
});

async function* endless(): AsyncGenerator<string> {
  for (;;) {
    yield "x".repeat(1000);
    await new Promise((resolve) => setTimeout(resolve, 1));
  }
}
