import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import http from "node:http";
import { describe, test } from "node:test";
import { gunzipSync } from "node:zlib";
import compression from "compression";
import express, { type ErrorRequestHandler, type Request, type RequestHandler } from "express";
import {
  BadOptions,
  type IdempotencyEvent,
  type IdempotencyOptions,
  idempotency,
  idempotencyErrors,
} from "../../src/express.js";
import { NoEffect } from "../../src/index.js";
import { begin, eventually, gate, kindOf, send, serve, world } from "./support.js";

const here = world();

function protect(options: Partial<IdempotencyOptions<Request>> = {}): RequestHandler {
  return idempotency({
    client: here.client,
    onLeaseOver: "takeOver",
    shared: true,
    ...options,
  } as IdempotencyOptions<Request>);
}

/** An application with one protected handler, followed by further middleware. */
function app(options: Partial<IdempotencyOptions<Request>>, handler: RequestHandler, ...after: ErrorRequestHandler[]) {
  const made = express().set("env", "test");
  made.post("/", protect(options), handler);
  for (const layer of after) {
    made.use(layer);
  }
  return made;
}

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
  test("an error reaches the error handler", async () => {
    const scope = () => {
      throw Object.assign(new Error("who are you"), { status: 401 });
    };
    const { port, close } = await serve(
      app({ scope, shared: undefined } as never, (_req, res) => void res.end("done")),
    );
    const answer = await send(port);
    await close();
    assert.equal(answer.status, 401);
  });

  for (const [what, scope] of [
    ["undefined", () => undefined],
    ["an empty string", () => ""],
  ] as const) {
    test(`${what} is misconfigured`, async () => {
      const errors: IdempotencyEvent<Request>[] = [];
      let runs = 0;
      const options = {
        scope,
        shared: undefined,
        onStoreError: (event: IdempotencyEvent<Request>) => errors.push(event),
      };
      const { port, close } = await serve(
        app(options as never, (_req, res) => {
          runs += 1;
          res.end();
        }),
      );
      const answer = await send(port);
      await close();
      assert.deepEqual([answer.status, kindOf(answer), runs], [500, "misconfigured", 0]);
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
    test(`${how} only warns`, async () => {
      const warnings: string[] = [];
      const onWarning = (warning: Error) => warnings.push(warning.message);
      process.on("warning", onWarning);
      const hooks = { onClaimed: hook, onReplayed: hook, onMismatch: hook, onConflict: hook };
      const { port, close } = await serve(app(hooks, (_req, res) => void res.end("done")));
      const key = randomUUID();
      const statuses: number[] = [];
      for (const body of ["a", "a", "b"]) {
        statuses.push((await send(port, { key, body })).status);
      }
      await close();
      await eventually("warnings", () => warnings.length === 3);
      process.off("warning", onWarning);
      assert.deepEqual(statuses, [200, 200, 422]);
    });
  }

  test("receives the scope and operation", async () => {
    const events: IdempotencyEvent<Request>[] = [];
    const scope = (req: Request) => String(req.get("x-user"));
    const options = { scope, shared: undefined, onClaimed: (event: IdempotencyEvent<Request>) => events.push(event) };
    const { port, close } = await serve(app(options as never, (_req, res) => void res.end()));
    await send(port, { key: '"a b"', headers: { "X-User": `anna-${randomUUID()}` } });
    await close();
    const [event] = events;
    assert.deepEqual([event?.key, event?.operation, event?.outcome], ["a b", "POST /", "claimed"]);
    assert.match(String(event?.scope), /^anna-/);
    assert.equal(event?.request.method, "POST");
  });
});

describe("storeAs", () => {
  test("an error still completes the key", async () => {
    const errors: unknown[] = [];
    const options: Partial<IdempotencyOptions<Request>> = {
      storeAs: () => {
        throw new Error("no reference");
      },
      restore: () => undefined,
      onStoreError: ({ error }) => errors.push(error),
    };
    const { port, close } = await serve(app(options, (_req, res) => void res.status(201).end("made")));
    const key = randomUUID();
    const first = await send(port, { key });
    const second = await send(port, { key });
    await close();
    assert.deepEqual([first.status, first.text, kindOf(second)], [201, "made", "response-gone"]);
    assert.match(String(errors[0]), /no reference/);
  });

  test("round-trips through restore", async () => {
    const storeAs = ({
      status,
      headers,
      body,
    }: {
      status: number;
      headers: readonly (readonly string[])[];
      body?: Uint8Array;
    }) => ({
      status,
      order: headers.find(([name]) => name === "X-Order")?.[1],
      length: body?.length,
    });
    const restore = async (stored: unknown) => ({
      status: 200,
      headers: { "X-Many": ["a", "b"], "Set-Cookie": "never=1" },
      body: { again: stored },
    });
    const { port, close } = await serve(
      app({ storeAs, restore } as never, (_req, res) => void res.set("X-Order", "7").status(201).end("made")),
    );
    const key = randomUUID();
    await send(port, { key });
    const second = await send(port, { key });
    await close();
    assert.deepEqual(JSON.parse(second.text), { again: { status: 201, order: "7", length: 4 } });
    assert.equal(second.isReplay, true);
    assert.equal(second.headers["content-type"], "application/json; charset=utf-8");
    assert.deepEqual(second.headers["x-many"], ["a", "b"]);
    assert.equal(second.headers["set-cookie"], undefined);
  });

  test("empty or throwing restore", async () => {
    let isThrowing = false;
    const options: Partial<IdempotencyOptions<Request>> = {
      storeAs: () => 1,
      restore: () => {
        if (isThrowing) {
          throw Object.assign(new Error("away"), { status: 502 });
        }
        return undefined;
      },
    };
    const { port, close } = await serve(app(options, (_req, res) => void res.end("made")));
    const key = randomUUID();
    await send(port, { key });
    const second = await send(port, { key });
    isThrowing = true;
    const third = await send(port, { key });
    await close();
    assert.deepEqual([kindOf(second), third.status], ["response-gone", 502]);
  });
});

describe("handler errors", () => {
  test("a 4xx is stored", async () => {
    let runs = 0;
    const { port, close } = await serve(
      app(
        {},
        async () => {
          runs += 1;
          throw Object.assign(new Error("declined"), { status: 402 });
        },
        idempotencyErrors(),
      ),
    );
    const key = randomUUID();
    const first = await send(port, { key });
    const second = await send(port, { key });
    await close();
    assert.deepEqual([first.status, second.status, second.isReplay, runs], [402, 402, true, 1]);
  });

  test("a 4xx is stored after a disconnect", async () => {
    const goOn = gate();
    let runs = 0;
    const { port, close } = await serve(
      app(
        {},
        async () => {
          runs += 1;
          await goOn.opened;
          throw Object.assign(new Error("declined"), { status: 402 });
        },
        idempotencyErrors(),
      ),
    );
    const key = randomUUID();
    const request = begin(port, { key });
    request.on("error", () => {});
    await eventually("it runs", () => runs === 1);
    request.destroy();
    await new Promise((resolve) => setTimeout(resolve, 50));
    goOn.open();
    const second = await eventually("an answer", async () => {
      const answer = await send(port, { key });
      return answer.status === 402 && answer;
    });
    await close();
    assert.deepEqual([second.isReplay, runs], [true, 1]);
  });

  test("NoEffect overrides markUncertain", async () => {
    const seen: unknown[] = [];
    const { port, close } = await serve(
      app(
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
      ),
    );
    const key = randomUUID();
    const first = await send(port, { key });
    const second = await send(port, { key });
    await close();
    assert.deepEqual([first.status, second.text, second.isReplay], [422, "done", false]);
    assert.deepEqual(seen, [false, false]);
  });

  test("nested NoEffect keeps the key", async () => {
    const declined = new NoEffect("no");
    const errors: unknown[] = [];
    const { port, close } = await serve(
      app(
        { onLeaseOver: "markUncertain" },
        () => here.client.idempotent({ key: randomUUID(), onLeaseOver: "takeOver" }, () => Promise.reject(declined)),
        idempotencyErrors(),
        (error, _req, res, _next) => {
          errors.push(error);
          res.status(500).end();
        },
      ),
    );
    const key = randomUUID();
    const statuses = [(await send(port, { key })).status, (await send(port, { key })).status];
    await close();
    assert.deepEqual([statuses, errors], [[500, 409], [declined]]);
  });

  test("a mid-write error allows a retry", async () => {
    let runs = 0;
    const { port, close } = await serve(
      app(
        {},
        async (_req, res) => {
          runs += 1;
          res.write("half");
          if (runs === 1) {
            throw new Error("oh");
          }
          res.end(" and half");
        },
        idempotencyErrors(),
      ),
    );
    const key = randomUUID();
    await assert.rejects(send(port, { key }), { code: "ECONNRESET" });
    const second = await eventually("an answer", async () => {
      const answer = await send(port, { key });
      return answer.status === 200 && answer;
    });
    await close();
    assert.deepEqual([second.text, runs], ["half and half", 2]);
  });
});

describe("response headers", () => {
  test("outer headers are not stored", async () => {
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
    const { port, close } = await serve(made);
    const key = randomUUID();
    const first = await send(port, { key, headers: { Origin: "https://a" } });
    const second = await send(port, { key, headers: { Origin: "https://b" } });
    const third = await send(port, { key, body: "other", headers: { Origin: "https://c" } });
    await close();
    const of = ({ headers }: typeof first) =>
      ["x-request", "access-control-allow-origin", "x-changed"].map((name) => headers[name]);
    assert.deepEqual(of(first), ["1", "https://a", "inside"]);
    assert.deepEqual(of(second), ["2", "https://b", "inside"]);
    assert.deepEqual([third.status, ...of(third)], [422, "3", "https://c", "outside"]);
  });

  test("a filter overrides the defaults", async () => {
    const asked: [string, boolean][] = [];
    const responseHeaders = (name: string, byDefault: boolean) => {
      asked.push([name, byDefault]);
      return name === "set-cookie" || (byDefault && name !== "x-secret");
    };
    const { port, close } = await serve(
      app({ responseHeaders }, (_req, res) => {
        res.set({ "Set-Cookie": "a=1", "X-Secret": "1", "X-Kept": "1", Connection: "X-Hop", "X-Hop": "1" }).end("done");
      }),
    );
    const key = randomUUID();
    const first = await send(port, { key });
    const second = await send(port, { key });
    await close();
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

  test("outer: negotiated per client", async () => {
    const made = express();
    made.use(compression());
    made.post("/", protect(), handler);
    const { port, close } = await serve(made);
    const key = randomUUID();
    const first = await send(port, { key, headers: { "Accept-Encoding": "gzip" } });
    const second = await send(port, { key });
    const third = await send(port, { key, headers: { "Accept-Encoding": "gzip" } });
    await close();
    assert.equal(gunzipSync(first.bytes).toString(), text);
    assert.deepEqual([second.isReplay, second.headers["content-encoding"], second.text], [true, undefined, text]);
    assert.deepEqual([third.isReplay, gunzipSync(third.bytes).toString()], [true, text]);
  });

  test("inner: stored as sent", async () => {
    const made = express();
    made.post("/", protect(), compression(), handler);
    const { port, close } = await serve(made);
    const key = randomUUID();
    const first = await send(port, { key, headers: { "Accept-Encoding": "gzip" } });
    const second = await send(port, { key, headers: { "Accept-Encoding": "gzip" } });
    await close();
    assert.equal(gunzipSync(first.bytes).toString(), text);
    assert.deepEqual([second.isReplay, second.headers["content-encoding"]], [true, "gzip"]);
    assert.deepEqual(second.bytes, first.bytes);
  });
});

test("a rejected response still completes", async () => {
  const errors: string[] = [];
  const { port, close } = await serve(
    app({ onStoreError: ({ outcome }) => errors.push(outcome) }, (_req, res) => {
      // More headers than the server stores.
      res.set("X-Large", "x".repeat(10_000)).set("X-Larger", "x".repeat(30_000)).status(201).end("made");
    }),
  );
  const key = randomUUID();
  const request = http.request({
    host: "127.0.0.1",
    port,
    method: "POST",
    maxHeaderSize: 100_000,
    headers: { "Idempotency-Key": key },
  });
  request.end();
  const [first] = await once(request, "response");
  first.resume();
  await once(first, "end");
  const second = await send(port, { key });
  await close();
  assert.deepEqual([first.statusCode, kindOf(second), errors], [201, "response-gone", ["response-gone"]]);
});
