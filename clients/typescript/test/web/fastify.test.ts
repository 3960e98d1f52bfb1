import assert from "node:assert/strict";
import { randomBytes, randomUUID } from "node:crypto";
import { once } from "node:events";
import http2 from "node:http2";
import { Readable } from "node:stream";
import { describe, type TestContext, test } from "node:test";
import multipart from "@fastify/multipart";
import Fastify, {
  type FastifyInstance,
  type FastifyReply,
  type FastifyRequest,
  type RouteHandlerMethod,
} from "fastify";
import { BadOptions, type IdempotencyPluginOptions, idempotency } from "../../src/fastify.js";
import { NoEffect } from "../../src/index.js";
import { assertTransparent, eventually, gate, kindOf, retryUntil, type Sender, senderTo, world } from "./support.js";

const here = world();

function defaults(): IdempotencyPluginOptions & { shared: true } {
  return { client: here.client, shared: true, onLeaseOver: "takeOver" };
}

/** Configures an application, and serves it until the test ends. */
async function listening(
  t: TestContext,
  setUp: (app: FastifyInstance) => unknown,
  app: FastifyInstance = Fastify(),
): Promise<Sender> {
  await setUp(app);
  await app.listen({ port: 0, host: "127.0.0.1" });
  t.after(() => {
    app.server.closeAllConnections();
    return app.close();
  });
  return senderTo(app.server);
}

/** Serves a handler twice: unprotected at /bare, and behind the plugin at /. */
function twice(t: TestContext, handler: RouteHandlerMethod): Promise<Sender> {
  return listening(t, async (app) => {
    app.post("/bare", { config: { idempotency: false } }, handler);
    await app.register(idempotency, defaults());
    app.post("/", handler);
  });
}

const ways: Record<string, RouteHandlerMethod> = {
  "a value that is returned": async () => ({ order: 1, text: "ünïcode" }),
  "reply.send of an object": (_request, reply) => reply.code(201).header("X-One", "1").send({ order: 1 }),
  text: async (_request, reply) => reply.type("text/plain").send("text"),
  bytes: async (_request, reply) => reply.send(Buffer.from([0, 1])),
  "a stream": async (_request, reply) => reply.type("text/plain").send(Readable.from(["a", "b", "c"])),
  "a web stream": async (_request, reply) => reply.type("text/plain").send(new Blob(["abc"]).stream()),
  "a Response": async () => new Response("made", { status: 201, headers: { "X-One": "1" } }),
  nothing: async (_request, reply) => reply.code(204).send(),
  "no value": async (_request, reply) => void reply.code(201),
  "several HTTP/2 frames": async () => "x".repeat(200_000),
  "several cookies and links": async (_request, reply) =>
    reply.header("Link", ["<a>", "<b>"]).header("Vary", "Origin").send("made"),
  "the raw response, hijacked": async (_request, reply) => {
    reply.hijack();
    reply.raw.writeHead(202, { "X-Raw": "1" });
    reply.raw.write("raw ");
    reply.raw.end("bytes");
  },
  "a redirect": async (_request, reply) => reply.redirect("/elsewhere", 303),
};

describe("passthrough and replay", () => {
  for (const [way, handler] of Object.entries(ways)) {
    test(way, async (t) => void (await assertTransparent(await twice(t, handler))));
  }
});

test("hooks transform only the original", async (t) => {
  let sends = 0;
  const responses: number[] = [];
  const post = await listening(t, async (app) => {
    app.addHook("onSend", async (_request, _reply, payload) => {
      sends += 1;
      return `${payload} (${sends})`;
    });
    app.addHook("onResponse", async (_request, reply) => {
      responses.push(reply.raw.statusCode);
    });
    await app.register(idempotency, defaults());
    app.post("/", async () => "text");
  });
  const first = await post();
  const second = await post();
  const third = await post({ body: "{}", headers: { "Content-Type": "application/json" } });
  await eventually("three responses", () => responses.length === 3);
  assert.deepEqual([first.text, second.text, third.status, sends], ["text (1)", "text (1)", 422, 3]);
  assert.deepEqual(responses, [200, 200, 422]);
});

test("outer hook headers are not stored", async (t) => {
  let requests = 0;
  const post = await listening(t, async (app) => {
    app.addHook("onRequest", async (_request, reply) => {
      requests += 1;
      reply.header("X-Request", requests);
    });
    await app.register(idempotency, defaults());
    app.post("/", async () => "text");
  });
  const seen: unknown[] = [];
  for (const sending of [{}, {}, { key: "a b" }]) {
    const { status, headers } = await post(sending);
    seen.push([status, headers["x-request"]]);
  }
  assert.deepEqual(seen, [
    [200, "1"],
    [200, "2"],
    [400, "3"],
  ]);
});

describe("bodies", () => {
  const handler = async (request: FastifyRequest) => ({ body: request.body });

  test("JSON is compared canonically", async (t) => {
    const post = await twice(t, handler);
    const headers = { "Content-Type": "application/json" };
    const first = await post({ headers, body: '{"b":1,"a":[2]}' });
    const second = await post({ headers, body: '{ "a":[2], "b":1.0 }' });
    const third = await post({ headers, body: '{"a":[2],"b":2}' });
    assert.deepEqual(JSON.parse(first.text), { body: { b: 1, a: [2] } });
    assert.deepEqual([second.isReplay, kindOf(third)], [true, "mismatch"]);
  });

  test("large bodies are compared in full", async (t) => {
    const post = await listening(
      t,
      async (app) => {
        await app.register(idempotency, defaults());
        app.addContentTypeParser("application/octet-stream", { parseAs: "buffer" }, (_request, body, done) =>
          done(null, body),
        );
        app.post("/", async (request) => ({ length: (request.body as Buffer).length }));
      },
      Fastify({ bodyLimit: 2_000_000 }),
    );
    const headers = { "Content-Type": "application/octet-stream" };
    const body = randomBytes(1_000_000);
    const first = await post({ headers, body });
    const second = await post({ headers, body });
    body[999_999] = (body[999_999] ?? 0) ^ 1;
    const third = await post({ headers, body });
    assert.deepEqual(JSON.parse(first.text), { length: 1_000_000 });
    assert.deepEqual([second.isReplay, kindOf(third)], [true, "mismatch"]);
  });

  test("multipart reaches the handler", async (t) => {
    const post = await listening(t, async (app) => {
      await app.register(multipart);
      await app.register(idempotency, defaults());
      app.post("/", async (request) => {
        const file = await request.file();
        return { name: file?.filename, size: (await file?.toBuffer())?.length };
      });
    });
    const upload = (content: string) => {
      const head = '--cut\r\nContent-Disposition: form-data; name="one"; filename="one.bin"\r\n\r\n';
      const body = `${head}${content}\r\n--cut--\r\n`;
      return post({ body, headers: { "Content-Type": "multipart/form-data; boundary=cut" } });
    };
    const first = await upload("x".repeat(300_000));
    const second = await upload("x".repeat(300_000));
    const third = await upload("y".repeat(300_000));
    assert.deepEqual(JSON.parse(first.text), { name: "one.bin", size: 300_000 });
    assert.deepEqual([second.isReplay, kindOf(third)], [true, "mismatch"]);
  });

  test("rejected bodies claim no key", async (t) => {
    let claims = 0;
    const post = await listening(t, async (app) => {
      await app.register(idempotency, { ...defaults(), maxBody: 1000, onClaimed: () => (claims += 1) });
      app.post("/", handler);
      app.post("/small", { bodyLimit: 100 }, handler);
    });
    const headers = { "Content-Type": "application/json" };
    const tooLarge = await post({ headers, body: JSON.stringify("x".repeat(1000)) });
    const refused = await post({ path: "/small", headers, body: JSON.stringify("x".repeat(500)) });
    const malformed = await post({ headers, body: "{" });
    assert.equal(kindOf(tooLarge), "body-too-large");
    assert.deepEqual([refused.status, malformed.status, claims], [413, 400, 0]);
  });

  test("content type without a body", { timeout: 30_000 }, async (t) => {
    let runs = 0;
    const post = await twice(t, async (request) => ({ runs: ++runs, body: request.body ?? null }));
    for (const framing of [{}, { "Content-Length": 0 }, { "Transfer-Encoding": "chunked" }]) {
      const request = { key: randomUUID(), headers: { "Content-Type": "text/plain", ...framing } };
      const first = await post(request);
      assert.deepEqual([first.status, JSON.parse(first.text).body], [200, ""]);
      const second = await post(request);
      assert.deepEqual([second.status, second.isReplay, second.text], [200, true, first.text]);
    }
    // The same response as without the plugin.
    const empty = await post({ headers: { "Content-Type": "application/json" } });
    assert.equal(empty.status, 400);
    assert.match(empty.text, /FST_ERR_CTP_EMPTY_JSON_BODY/);
  });

  test("schema failures claim no key", async (t) => {
    let claims = 0;
    const schema = { body: { type: "object", required: ["item"], properties: { item: { type: "string" } } } };
    const post = await listening(t, async (app) => {
      await app.register(idempotency, { ...defaults(), onClaimed: () => (claims += 1) });
      app.post("/", { schema }, handler);
    });
    const headers = { "Content-Type": "application/json" };
    const first = await post({ headers, body: "{}" });
    const second = await post({ headers, body: '{"item":"tea"}' });
    assert.deepEqual([first.status, second.status, claims], [400, 200, 1]);
  });
});

describe("routes", () => {
  test("honour plugin scope and opt-out", async (t) => {
    const post = await listening(t, async (app) => {
      app.post("/outside", async () => "open");
      await app.register(async (scope) => {
        await scope.register(idempotency, defaults());
        scope.post("/inside", async () => "protected");
        scope.post("/not", { config: { idempotency: false } }, async () => "open");
        scope.get("/read", async (request) => ({ claim: request.idempotency }));
      });
    });
    const statuses: number[] = [];
    for (const path of ["/outside", "/inside", "/not"]) {
      statuses.push((await post({ path, key: undefined })).status);
    }
    const read = await post({ method: "GET", path: "/read" });
    assert.deepEqual([statuses, read.text], [[200, 400, 200], "{}"]);
  });

  test("override plugin options", async (t) => {
    const post = await listening(t, async (app) => {
      await app.register(idempotency, { ...defaults(), global: false });
      app.post("/not", async () => "open");
      app.post("/as-it-is", { config: { idempotency: true } }, async () => "protected");
      const scope = (request: FastifyRequest) => String(request.headers["x-user"]);
      app.post("/of-users", { config: { idempotency: { scope, required: false } } }, async (request) =>
        String(request.idempotency?.attempt),
      );
    });
    const statuses: number[] = [];
    for (const path of ["/not", "/as-it-is", "/of-users"]) {
      statuses.push((await post({ path, key: undefined })).status);
    }
    const answers: boolean[] = [];
    for (const user of ["anna", "bert", "anna"]) {
      answers.push((await post({ path: "/of-users", headers: { "X-User": user } })).isReplay);
    }
    assert.deepEqual(
      [statuses, answers],
      [
        [200, 400, 200],
        [false, false, true],
      ],
    );
  });

  test("reject invalid options early", async () => {
    const app = Fastify();
    await app.register(idempotency, { client: here.client, onLeaseOver: "takeOver" });
    assert.throws(() => app.post("/", async () => ""), BadOptions);
    app.post("/own", { config: { idempotency: { shared: true } } }, async () => "");
    await app.close();
  });
});

describe("handler errors", () => {
  for (const [how, handler] of Object.entries({
    "a throw": () => {
      throw new Error("oh");
    },
    "a rejection": async () => {
      throw new Error("oh");
    },
    "a sent error": (_request: FastifyRequest, reply: FastifyReply) => reply.send(new Error("oh")),
  }) as [string, RouteHandlerMethod][]) {
    test(`${how} is never stored`, async (t) => {
      let runs = 0;
      const post = await listening(t, async (app) => {
        await app.register(idempotency, { ...defaults(), storedStatuses: () => true });
        app.addHook("preHandler", async () => {
          runs += 1;
        });
        app.post("/", handler);
      });
      const statuses = [(await post()).status, (await post()).status];
      assert.deepEqual([statuses, runs], [[500, 500], 2]);
    });
  }

  test("are seen despite an error handler", async (t) => {
    const seen: unknown[] = [];
    const post = await listening(t, async (app) => {
      app.setErrorHandler(async (_error, _request, reply) => reply.code(418).send("mapped"));
      await app.register(idempotency, { ...defaults(), onLeaseOver: "markUncertain" });
      app.post("/", async (request) => {
        seen.push(request.idempotency?.takenOver);
        if (seen.length === 1) {
          throw new NoEffect("nothing was done");
        }
        return "done";
      });
    });
    const first = await post();
    const second = await post();
    assert.deepEqual([first.status, second.text, seen], [418, "done", [false, false]]);
  });

  test("a 4xx is stored", async (t) => {
    const post = await twice(t, async () => {
      throw Object.assign(new Error("declined"), { statusCode: 402 });
    });
    await post();
    const second = await post();
    assert.deepEqual([second.status, second.isReplay], [402, true]);
  });
});

test("a broken stream is not stored", async (t) => {
  let runs = 0;
  const post = await twice(t, async (_request, reply) => {
    runs += 1;
    async function* parts() {
      yield "half";
      if (runs === 1) {
        throw new Error("oh");
      }
      yield " and half";
    }
    return reply.send(Readable.from(parts()));
  });
  // Nothing has been sent yet, so Fastify responds or disconnects as it would without the plugin.
  await post().then(
    ({ status }) => assert.equal(status, 500),
    (error) => assert.equal(error.code, "ECONNRESET"),
  );
  const second = await retryUntil(post, 200);
  assert.deepEqual([second.text, runs], ["half and half", 2]);
});

test("a handler's own 503 frees the key early", async (t) => {
  const cleanUp = gate();
  let runs = 0;
  const post = await listening(t, async (app) => {
    await app.register(idempotency, defaults());
    app.addHook("onSend", async (_request, _reply, payload) => {
      await new Promise((resolve) => setImmediate(resolve));
      return payload;
    });
    app.post("/", async (_request, reply) => {
      runs += 1;
      void reply.code(503).send({ runs });
      await cleanUp.opened;
    });
  });
  for (const text of ['{"runs":1}', '{"runs":2}', '{"runs":3}']) {
    assert.equal((await post()).text, text);
  }
  cleanUp.open();
});

test("supports app.inject", async () => {
  const app = Fastify();
  await app.register(idempotency, defaults());
  app.post("/", async (request) => ({ body: request.body }));
  const key = randomUUID();
  const asked = { method: "POST", url: "/", headers: { "idempotency-key": key }, payload: { a: 1 } } as const;
  const first = await app.inject(asked);
  const second = await app.inject(asked);
  const third = await app.inject({ ...asked, payload: { a: 2 } });
  await app.close();
  assert.deepEqual([first.statusCode, first.json()], [200, { body: { a: 1 } }]);
  assert.deepEqual([second.headers["idempotency-replayed"], second.json()], ["true", { body: { a: 1 } }]);
  assert.equal(third.statusCode, 422);
});

const JSON_TYPE = { "content-type": "application/json" };

async function overHttp2(t: TestContext, app: Pick<FastifyInstance, "listen" | "close">) {
  const session = http2.connect(await app.listen({ port: 0, host: "127.0.0.1" }));
  t.after(() => {
    session.destroy();
    return app.close();
  });
  const begin = (path: string, key: string, body: string) =>
    session.request({ ":method": "POST", ":path": path, "idempotency-key": key, ...JSON_TYPE }).end(body);
  const ask = async (path: string, key: string, body: string) => {
    const stream = begin(path, key, body);
    const [headers] = await once(stream, "response");
    return [headers[":status"], headers["idempotency-replayed"], Buffer.concat(await stream.toArray()).toString()];
  };
  return { begin, ask };
}

test("supports HTTP/2", async (t) => {
  const app = Fastify({ http2: true });
  await app.register(idempotency, { ...defaults(), maxResponse: 10_000 } as never);
  app.post("/", async (request) => ({ body: request.body }));
  app.post("/big", async () => Buffer.alloc(50_000, "x"));
  const { ask } = await overHttp2(t, app);
  const key = randomUUID();
  const answers = [await ask("/", key, '{"a":1}'), await ask("/", key, '{"a":1}'), await ask("/", key, '{"a":2}')];
  const big = await ask("/big", randomUUID(), "{}");
  assert.deepEqual(answers[0], [200, undefined, '{"body":{"a":1}}']);
  assert.deepEqual(answers[1], [200, "true", '{"body":{"a":1}}']);
  assert.equal(answers[2]?.[0], 422);
  assert.equal((big[2] as string).length, 50_000);
});

async function overHttp1(t: TestContext, app: FastifyInstance) {
  const post = await listening(t, () => {}, app);
  const sending = (path: string, key: string, body: string) => ({ path, key, body, headers: JSON_TYPE });
  const ask = async (path: string, key: string, body: string) => {
    const { status, headers, text } = await post(sending(path, key, body));
    return [status, headers["idempotency-replayed"], text];
  };
  return { begin: (path: string, key: string, body: string) => post.begin(sending(path, key, body)), ask };
}

for (const [version, over] of [
  ["HTTP/1.1", overHttp1],
  ["HTTP/2", overHttp2],
] as const) {
  const protectedApp = async (options = {}): Promise<FastifyInstance> => {
    const app = Fastify({ http2: version === "HTTP/2", ...options } as object);
    await app.register(idempotency, defaults());
    return app;
  };
  /** Calls the handler once its client has gone. Returns a function that sends the same request to a path. */
  const disconnect = async (t: TestContext, handler: RouteHandlerMethod) => {
    // With `handlerTimeout`, Fastify discards a result that follows the response's "finish" event.
    const [app, started, key] = [await protectedApp({ handlerTimeout: 60_000 }), gate(), randomUUID()];
    app.post("/bare", { config: { idempotency: false } }, handler);
    app.post("/", async (request, reply) => {
      started.open();
      // In HTTP/2, the socket stands for the stream.
      await new Promise((resolve) => request.raw.socket.once("close", resolve));
      return handler.call(app, request, reply);
    });
    const { begin, ask } = await over(t, app);
    const first = begin("/", key, "{}");
    await started.opened;
    first.destroy();
    return (path = "/") => ask(path, key, "{}");
  };
  const settled = (ask: () => Promise<unknown[]>) =>
    eventually("the claim ends", () => ask().then((answer) => !String(answer[2]).includes("in-flight") && answer));

  describe(`after a disconnect over ${version}`, { timeout: 120_000 }, () => {
    for (const [way, handler] of Object.entries(ways)) {
      test(`stores ${way}`, async (t) => {
        const ask = await disconnect(t, handler);
        const [status, , text] = await ask("/bare");
        assert.deepEqual(await settled(ask), [status, "true", text]);
      });
    }

    test("stores a stream whose reply is not returned", async (t) => {
      const ask = await disconnect(t, async (_request, reply) => void reply.code(201).send(Readable.from(["made"])));
      assert.deepEqual(await settled(ask), [201, "true", "made"]);
    });

    test("a handler that may have given up is uncertain", async (t) => {
      const [status, , text] = await settled(await disconnect(t, async () => {}));
      assert.equal(status, 409);
      assert.match(String(text), /uncertain/);
    });
  });

  test(`stores a callback's result after reply.raw.setTimeout over ${version}`, async (t) => {
    const [app, paid, key] = [await protectedApp(), gate(), randomUUID()];
    app.addHook("onRequest", async (_request, reply) => void reply.raw.setTimeout(3000, () => reply.code(503).send()));
    app.post("/", (_request, reply) => void paid.opened.then(() => reply.code(201).send("made")));
    const { ask } = await over(t, app);
    const statuses = [(await ask("/", key, "{}"))[0], (await ask("/", key, "{}"))[0]];
    paid.open();
    assert.deepEqual(statuses, [503, 409]);
    assert.deepEqual(await settled(() => ask("/", key, "{}")), [201, "true", "made"]);
  });
}
