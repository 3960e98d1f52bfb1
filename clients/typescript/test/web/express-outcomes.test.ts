import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import http from "node:http";
import { describe, test } from "node:test";
import { gunzipSync } from "node:zlib";
import compression from "compression";
import express, { type Request, type RequestHandler, type Response } from "express";
import {
  BadOptions,
  type IdempotencyEvent,
  type IdempotencyOptions,
  idempotency,
  idempotencyErrors,
} from "../../src/express.js";
import { NoEffect } from "../../src/index.js";
import {
  eventually,
  expressIn,
  gate,
  kindOf,
  listen,
  type Overrides,
  retryUntil,
  untilConnections,
  world,
} from "./support.js";

const here = world();
const { protect, serveRoute } = expressIn(here);

describe("invalid options", () => {
  const fits = { onLeaseOver: "takeOver", shared: true } as const;
  const bad: Record<string, [unknown, RegExp]> = {
    "no scope": [{ onLeaseOver: "takeOver" }, /scope/],
    "scope with shared": [{ ...fits, scope: () => "a" }, /scope/],
    "no onLeaseOver": [{ shared: true }, /onLeaseOver/],
    "an unknown onLeaseOver": [{ ...fits, onLeaseOver: "uncertain" }, /onLeaseOver/],
    "an unknown option": [{ ...fits, retentionMs: 1 }, /retentionMs/],
    "storeAs without restore": [{ ...fits, storeAs: () => 1 }, /restore/],
    "a misspelt method": [{ ...fits, methods: ["PSOT"] }, /PSOT/],
    "non-array methods": [{ ...fits, methods: "POST" }, /methods/],
    "a zero lease": [{ ...fits, lease: 0 }, /lease/],
    "a negative wait": [{ ...fits, wait: -1 }, /wait/],
  };
  for (const [name, [options, message]] of Object.entries(bad)) {
    test(`rejects ${name}`, () => {
      assert.throws(
        () => idempotency(options as IdempotencyOptions<Request>),
        (error) => error instanceof BadOptions && message.test(error.message),
      );
    });
  }

  test("types enforce required options", () => {
    const scope = (req: Request) => req.ip ?? "";
    idempotency({ scope, onLeaseOver: "takeOver" });
    idempotency({
      scope,
      onLeaseOver: "takeOver",
      storeAs: () => 7,
      restore: (order) => ({ body: { order: order + 1 } }),
    });
    assert.throws(() => {
      // @ts-expect-error scope is required.
      idempotency({ onLeaseOver: "takeOver" });
    });
    assert.throws(() => {
      // @ts-expect-error onLeaseOver is required.
      idempotency({ scope });
    });
    assert.throws(() => {
      // @ts-expect-error storeAs requires restore.
      idempotency({ scope, onLeaseOver: "takeOver", storeAs: () => 7 });
    });
  });
});

describe("scope", () => {
  test("an error reaches the error handler", async (t) => {
    const scope = () => {
      throw Object.assign(new Error("who are you"), { status: 401 });
    };
    const post = await serveRoute(t, { scope, shared: undefined } as never, (_req, res) => void res.end("done"));
    const answer = await post();
    assert.equal(answer.status, 401);
  });

  for (const [what, scope] of [
    ["undefined", () => undefined],
    ["an empty string", () => ""],
  ] as const) {
    test(`${what} is misconfigured`, async (t) => {
      const errors: IdempotencyEvent<Request>[] = [];
      const onStoreError = (event: IdempotencyEvent<Request>) => errors.push(event);
      const handler = t.mock.fn<RequestHandler>((_req, res) => void res.end());
      const post = await serveRoute(t, { scope, shared: undefined, onStoreError } as never, handler);
      const answer = await post();
      assert.deepEqual([answer.status, kindOf(answer), handler.mock.callCount()], [500, "misconfigured", 0]);
      assert.match(String(errors[0]?.error), /scope/);
    });
  }
});

describe("a hook", () => {
  const failing = {
    "that throws": () => {
      throw new Error("hook");
    },
    "that rejects": async () => {
      throw new Error("hook");
    },
  };
  for (const [how, hook] of Object.entries(failing)) {
    test(`${how} only warns`, async (t) => {
      const warnings: string[] = [];
      const onWarning = (warning: Error) => warnings.push(warning.message);
      process.on("warning", onWarning);
      const hooks = { onClaimed: hook, onReplayed: hook, onMismatch: hook, onConflict: hook };
      const post = await serveRoute(t, hooks, (_req, res) => void res.end("done"));
      const statuses: number[] = [];
      for (const body of ["a", "a", "b"]) {
        statuses.push((await post({ body })).status);
      }
      await eventually("warnings", () => warnings.length === 3);
      process.off("warning", onWarning);
      assert.deepEqual(statuses, [200, 200, 422]);
    });
  }

  test("receives the scope and operation", async (t) => {
    const events: IdempotencyEvent<Request>[] = [];
    const scope = (req: Request) => String(req.get("x-user"));
    const options = { scope, shared: undefined, onClaimed: (event: IdempotencyEvent<Request>) => events.push(event) };
    const post = await serveRoute(t, options as never, (_req, res) => void res.end());
    await post({ key: '"a b"', headers: { "X-User": `anna-${randomUUID()}` } });
    const [event] = events;
    assert.deepEqual([event?.key, event?.operation, event?.outcome], ["a b", "POST /", "claimed"]);
    assert.match(String(event?.scope), /^anna-/);
    assert.equal(event?.request.method, "POST");
  });
});

describe("storeAs", () => {
  test("an error still completes the key", async (t) => {
    const errors: unknown[] = [];
    const options: Overrides = {
      storeAs: () => {
        throw new Error("no reference");
      },
      restore: () => undefined,
      onStoreError: ({ error }) => errors.push(error),
    };
    const post = await serveRoute(t, options, (_req, res) => void res.status(201).end("made"));
    const first = await post();
    const second = await post();
    assert.deepEqual([first.status, first.text, kindOf(second)], [201, "made", "response-gone"]);
    assert.match(String(errors[0]), /no reference/);
  });

  test("round-trips through restore", async (t) => {
    const storeAs: Overrides["storeAs"] = ({ status, headers, body }) => ({
      status,
      order: headers.find(([name]) => name === "X-Order")?.[1],
      length: body?.length,
    });
    const restore = async (stored: unknown) => ({
      status: 200,
      headers: { "X-Many": ["a", "b"], "Set-Cookie": "never=1" },
      body: { again: stored },
    });
    const post = await serveRoute(
      t,
      { storeAs, restore } as never,
      (_req, res) => void res.set("X-Order", "7").status(201).end("made"),
    );
    await post();
    const second = await post();
    assert.deepEqual(JSON.parse(second.text), { again: { status: 201, order: "7", length: 4 } });
    assert.equal(second.isReplay, true);
    assert.equal(second.headers["content-type"], "application/json; charset=utf-8");
    assert.deepEqual(second.headers["x-many"], ["a", "b"]);
    assert.equal(second.headers["set-cookie"], undefined);
  });

  test("empty or throwing restore", async (t) => {
    let isThrowing = false;
    const options: Overrides = {
      storeAs: () => 1,
      restore: () => {
        if (isThrowing) {
          throw Object.assign(new Error("away"), { status: 502 });
        }
        return undefined;
      },
    };
    const post = await serveRoute(t, options, (_req, res) => void res.end("made"));
    await post();
    const second = await post();
    isThrowing = true;
    const third = await post();
    assert.deepEqual([kindOf(second), third.status], ["response-gone", 502]);
  });
});

describe("handler errors", () => {
  const decline = () => Promise.reject(Object.assign(new Error("declined"), { status: 402 }));

  test("a 4xx is stored", async (t) => {
    const handler = t.mock.fn(decline);
    const post = await serveRoute(t, {}, handler, idempotencyErrors());
    const first = await post();
    const second = await post();
    assert.deepEqual([first.status, second.status, second.isReplay, handler.mock.callCount()], [402, 402, true, 1]);
  });

  test("a 4xx is stored after a disconnect", async (t) => {
    const goOn = gate();
    const handler = t.mock.fn(() => goOn.opened.then(decline));
    const post = await serveRoute(t, {}, handler, idempotencyErrors());
    const request = post.begin();
    await eventually("it runs", () => handler.mock.callCount() === 1);
    request.destroy();
    await untilConnections(post, 0);
    goOn.open();
    const second = await retryUntil(post, 402);
    assert.deepEqual([second.isReplay, handler.mock.callCount()], [true, 1]);
  });

  test("NoEffect overrides markUncertain", async (t) => {
    const seen: unknown[] = [];
    const post = await serveRoute(
      t,
      { onLeaseOver: "markUncertain" },
      (req, res) => {
        seen.push(req.idempotency?.takenOver);
        if (seen.length === 1) {
          throw new NoEffect("nothing was done");
        }
        res.end("done");
      },
      idempotencyErrors(),
      (_error, _req, res, _next) => void res.status(422).end("mapped"),
    );
    const first = await post();
    const second = await post();
    assert.deepEqual([first.status, second.text, second.isReplay], [422, "done", false]);
    assert.deepEqual(seen, [false, false]);
  });

  test("nested NoEffect keeps the key", async (t) => {
    const declined = new NoEffect("no");
    const errors: unknown[] = [];
    const post = await serveRoute(
      t,
      { onLeaseOver: "markUncertain" },
      () => here.client.idempotent({ key: randomUUID(), onLeaseOver: "takeOver" }, () => Promise.reject(declined)),
      idempotencyErrors(),
      (error, _req, res, _next) => {
        errors.push(error);
        res.status(500).end();
      },
    );
    const statuses = [(await post()).status, (await post()).status];
    assert.deepEqual([statuses, errors], [[500, 409], [declined]]);
  });

  const breaks: Record<string, (res: Response) => void> = {
    "a mid-write error": (res) => {
      res.write("half");
      throw new Error("oh");
    },
    "a destroyed response": (res) => void res.destroy(),
  };
  for (const [what, fail] of Object.entries(breaks)) {
    test(`${what} allows a retry`, async (t) => {
      let runs = 0;
      const handler: RequestHandler = async (_req, res) => (++runs === 1 ? fail(res) : void res.end("done"));
      const post = await serveRoute(t, {}, handler, idempotencyErrors());
      await assert.rejects(post(), { code: "ECONNRESET" });
      const second = await retryUntil(post, 200);
      assert.deepEqual([second.text, second.isReplay, runs], ["done", false, 2]);
    });
  }
});

describe("response headers", () => {
  test("outer headers are not stored", async (t) => {
    let requests = 0;
    const made = express();
    made.use((req, res, next) => {
      requests += 1;
      res.set({
        "X-Request": String(requests),
        "Access-Control-Allow-Origin": req.get("origin"),
        "X-Changed": "outside",
      });
      next();
    });
    made.post("/", protect(), (_req, res) => void res.set("X-Changed", "inside").end("done"));
    const post = await listen(t, made);
    const first = await post({ headers: { Origin: "https://a" } });
    const second = await post({ headers: { Origin: "https://b" } });
    const third = await post({ body: "other", headers: { Origin: "https://c" } });
    const of = ({ headers }: typeof first) =>
      ["x-request", "access-control-allow-origin", "x-changed"].map((name) => headers[name]);
    assert.deepEqual(of(first), ["1", "https://a", "inside"]);
    assert.deepEqual(of(second), ["2", "https://b", "inside"]);
    assert.deepEqual([third.status, ...of(third)], [422, "3", "https://c", "outside"]);
  });

  test("a filter overrides the defaults", async (t) => {
    const asked: [string, boolean][] = [];
    const responseHeaders = (name: string, byDefault: boolean) => {
      asked.push([name, byDefault]);
      return name === "set-cookie" || (byDefault && name !== "x-secret");
    };
    const post = await serveRoute(t, { responseHeaders }, (_req, res) => {
      res.set({ "Set-Cookie": "a=1", "X-Secret": "1", "X-Kept": "1", Connection: "X-Hop", "X-Hop": "1" }).end("done");
    });
    const first = await post();
    const second = await post();
    assert.deepEqual([first.headers["x-secret"], first.headers["x-hop"]], ["1", "1"]);
    assert.deepEqual(
      ["set-cookie", "x-secret", "x-kept", "x-hop"].map((name) => second.headers[name]),
      ["a=1", undefined, "1", undefined],
    );
    assert.deepEqual(asked.sort(), [
      // When it is stored, and when it is replayed.
      ["set-cookie", false],
      ["set-cookie", false],
      ["x-kept", true],
      ["x-secret", true],
    ]);
  });
});

describe("compression", () => {
  const text = "compress me ".repeat(1000);
  const handler: RequestHandler = (_req, res) => void res.type("text/plain").send(text);

  test("outer: negotiated per client", async (t) => {
    const made = express();
    made.use(compression());
    made.post("/", protect(), handler);
    const post = await listen(t, made);
    const first = await post({ headers: { "Accept-Encoding": "gzip" } });
    const second = await post();
    const third = await post({ headers: { "Accept-Encoding": "gzip" } });
    assert.equal(gunzipSync(first.bytes).toString(), text);
    assert.deepEqual([second.isReplay, second.headers["content-encoding"], second.text], [true, undefined, text]);
    assert.deepEqual([third.isReplay, gunzipSync(third.bytes).toString()], [true, text]);
  });

  test("inner: stored as sent", async (t) => {
    const made = express();
    made.post("/", protect(), compression(), handler);
    const post = await listen(t, made);
    const first = await post({ headers: { "Accept-Encoding": "gzip" } });
    const second = await post({ headers: { "Accept-Encoding": "gzip" } });
    assert.equal(gunzipSync(first.bytes).toString(), text);
    assert.deepEqual([second.isReplay, second.headers["content-encoding"]], [true, "gzip"]);
    assert.deepEqual(second.bytes, first.bytes);
  });
});

test("a rejected response still completes", async (t) => {
  const errors: string[] = [];
  const post = await serveRoute(t, { onStoreError: ({ outcome }) => errors.push(outcome) }, (_req, res) => {
    // More headers than the server stores.
    res.set("X-Large", "x".repeat(10_000)).set("X-Larger", "x".repeat(30_000)).status(201).end("made");
  });
  const key = randomUUID();
  const request = http.request({
    host: "127.0.0.1",
    port: post.port,
    method: "POST",
    maxHeaderSize: 100_000,
    headers: { "Idempotency-Key": key },
  });
  request.end();
  const [first] = await once(request, "response");
  first.resume();
  await once(first, "end");
  const second = await post({ key });
  assert.deepEqual([first.statusCode, kindOf(second), errors], [201, "response-gone", ["response-gone"]]);
});
