import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { describe, test } from "node:test";
import { gzipSync } from "node:zlib";
import express from "express";
import Fastify, { type FastifyInstance, type FastifyReply, type FastifyRequest } from "fastify";
import { Hono } from "hono";
import serverless from "serverless-http";
import { idempotency } from "../../src/express.js";
import { BadOptions, idempotency as plugin } from "../../src/fastify.js";
import { honoIdempotency, type IdempotencyOverrides, withIdempotency } from "../../src/fetch.js";
import { mergeOptions } from "../../src/http/options.js";
import { Claimlock, LockHeld } from "../../src/index.js";
import { TestProxy } from "../../src/testing.js";
import { adapters, fastifyListener, type Handler, type Options } from "./adapters.js";
import { eventually, gate, kindOf, listen, serve, world } from "./support.js";

const here = world();
const options = (overrides: IdempotencyOverrides<unknown> = {}): Options =>
  mergeOptions({ client: here.client, scope: () => 42, onLeaseOver: "take_over", onStoreError() {} }, overrides);
const created = async () => new Response(randomUUID(), { status: 201, headers: { "X-Order": "1" } });
const keyed = (key: string) =>
  new Request("http://localhost/", { method: "POST", headers: { "Idempotency-Key": key } });

for (const [name, adapter] of Object.entries(adapters)) {
  describe(name, () => {
    test("sends and replays a fetch Response", async (t) => {
      for (const reference of [{}, { storeAs: () => 1, restore: created }]) {
        const post = await listen(t, await adapter(created, options(reference)));
        const [first, retry] = [await post(), await post()];
        for (const { status, headers, text } of [first, retry]) {
          assert.deepEqual([status, headers["x-order"], text.length], [201, "1", 36]);
        }
        assert.deepEqual([retry.isReplay, retry.text === first.text], [true, !reference.restore]);
      }
    });

    test("a Response completes after disconnect", async (t) => {
      const closed = gate();
      const handler = t.mock.fn(() => closed.opened.then(created));
      const post = await listen(t, await adapter(handler, options({ wait: 5_000 })));
      post.server.once("connection", (socket) => socket.once("close", closed.open));
      const first = post.begin();
      await eventually("the handler", () => handler.mock.callCount() === 1);
      first.destroy();
      const retry = await post();
      assert.deepEqual([retry.status, retry.isReplay, handler.mock.callCount()], [201, true, 1], retry.text);
    });

    // Fetch handlers have serverless adapters of their own.
    if (!["Hono", "fetch"].includes(name)) {
      test("serverless-http", async () => {
        const lambda = serverless(await adapter(created, options({ required: false })));
        const post = (key: string, body: string) => {
          const headers = { "Idempotency-Key": key, "Content-Type": "application/json" };
          return lambda({ httpMethod: "POST", path: "/", headers, body }, {}) as Promise<Record<string, unknown>>;
        };
        const key = randomUUID();
        const all = [await post(key, "[1]"), await post(key, "[1]"), await post(key, "[2]"), await post("a, a", "[1]")];
        assert.deepEqual([...all.map((one) => one.statusCode), all[1]?.body], [201, 201, 422, 400, all[0]?.body]);
      });
    }

    test("problemBody outside the claim", async (t) => {
      const locked = () => Promise.reject(new LockHeld("order", { holders: [], queueLength: 0, retryAfter: 1 }));
      const post = await listen(t, await adapter(locked, options({ maxBody: 1, problemBody: ({ kind }) => [kind] })));
      const [kind, request] = name.startsWith("NestJS") ? ["lock-held", {}] : ["body-too-large", { body: "long" }];
      assert.deepEqual(JSON.parse((await post(request)).text), [kind]);
    });

    test("a failing option returns 500", async (t) => {
      const handler = t.mock.fn(created);
      for (const broken of [
        { scope: () => assert.fail("thrown") },
        { scope: () => Promise.reject() },
        { scope: () => String({ id: 1 }) },
        { operation: () => Promise.reject(new Error("rejected")) },
        { fingerprint: () => [new WeakMap()] },
        { fingerprint: () => assert.fail("thrown") },
      ]) {
        const post = await listen(t, await adapter(handler, options({ ...broken, failOpen: true })));
        assert.equal((await post()).status, 500);
      }
      assert.equal(handler.mock.callCount(), 0);
    });

    test("when a refusal frees the key", async (t) => {
      // These Express handlers take `next`. limiters.test.ts has those that do not.
      const mayBeLimiter = name === "fetch" || name.startsWith("Express");
      for (const [status, isUsed, storedStatuses, expected] of [
        [401, false, undefined, mayBeLimiter ? 201 : 409],
        [429, false, undefined, mayBeLimiter ? 201 : 409],
        [401, true, undefined, 401],
        [429, true, undefined, 409],
        [307, false, undefined, 307],
        [308, false, undefined, name === "fetch" ? 201 : 308],
        [308, false, [308], 308],
        [307, false, [201], 409],
      ] as const) {
        const handler: Handler = async (claim) =>
          claim?.attempt === 1 ? new Response(isUsed ? claim.downstreamKey("payment") : "", { status }) : created();
        const post = await listen(
          t,
          await adapter(handler, options({ onLeaseOver: "mark-uncertain", storedStatuses })),
        );
        assert.deepEqual([(await post()).status, (await post()).status], [status, expected]);
      }
    });

    test("only the first caller receives a credential", async (t) => {
      const names = [
        "set-cookie",
        "set-cookie2",
        "authorization",
        "authentication-info",
        "proxy-authentication-info",
        "x-auth-token",
      ];
      const headers = Object.fromEntries([...names, "claimlock-host-sha256"].map((name) => [name, "secret"]));
      const handler = async () => new Response("paid", { headers });
      const byDefault = await listen(t, await adapter(handler, options()));
      const optedIn = await listen(t, await adapter(handler, options({ responseHeaders: () => true })));
      for (const [first, retry, expected] of [
        [byDefault, optedIn, []],
        [optedIn, byDefault, []],
        [optedIn, optedIn, names],
      ] as const) {
        const request = { key: randomUUID() };
        const seen = [await first(request), await retry(request)].map((one) =>
          Object.keys(headers).filter((name) => name in one.headers),
        );
        assert.deepEqual(seen, [Object.keys(headers), expected]);
      }
    });

    test("the stricter nested policy wins", async (t) => {
      const [lax, strict] = [options(), options({ onLeaseOver: "mark_uncertain" })];
      for (const [inner, outer] of [
        [lax, strict],
        [strict, lax],
      ] as const) {
        const post = await listen(t, await adapter(async () => assert.fail("crash"), inner, outer));
        assert.deepEqual([(await post()).status, kindOf(await post())], [500, "uncertain"]);
      }
    });

    test("enforces the inner scope and key", async (t) => {
      const outer = options({ shared: true, onLeaseOver: "markUncertain", storedStatuses: () => true });
      for (const [kind, inner] of Object.entries({ misconfigured: {}, "key-missing": { header: "X-Key" } })) {
        const post = await listen(t, await adapter(created, options(inner), outer));
        const [first, retry] = [await post(), await post()];
        assert.deepEqual([kindOf(first), kindOf(retry), retry.isReplay], [kind, kind, false]);
      }
    });

    test("nested scopes are compared by value", async (t) => {
      for (const [scope, status] of Object.entries({ "42": 201, "42:anna": 500 })) {
        const post = await listen(t, await adapter(created, options({ scope: () => scope }), options()));
        assert.equal((await post()).status, status);
      }
    });

    test("inner fail-closed reports not-stored", async (t) => {
      const client = new Claimlock({ endpoint: here.service.endpoint });
      const outer = options({ client, failOpen: true, problemBody: async ({ kind }) => ({ error: kind }) });
      const post = await listen(t, await adapter(() => client.close().then(created), options({ client }), outer));
      const { status, headers, text } = await post();
      assert.deepEqual(
        [status, headers["content-type"], headers["retry-after"], headers["x-order"], text],
        [503, "application/json", "1", undefined, '{"error":"not-stored"}'],
      );
    });
  });
}

test("only fail-open routes bypass an outage", async (t) => {
  const proxy = await TestProxy.start(here.service.endpoint);
  const client = new Claimlock({ endpoint: proxy.endpoint, callTimeout: 1_000 });
  t.after(() => client.close().then(() => proxy.close()));
  const claim = t.mock.method(client, "begin");
  const probe = t.mock.method(client, "renewClaim");
  const onStoreError = t.mock.fn();
  const key = randomUUID();
  const post = (failOpen: boolean) => withIdempotency(created, options({ client, failOpen, onStoreError }))(keyed(key));
  proxy.cut();
  const responses = [await post(true), ...(await Promise.all([post(true), post(true), post(true)]))];
  assert.ok(responses.every(({ status }) => status === 201));
  assert.deepEqual(
    [claim, probe, onStoreError].map(({ mock }) => mock.callCount()),
    [1, 1, 4],
  );
  assert.equal((await post(false)).status, 503);
  proxy.pass();
  await eventually("a replay", async () => {
    return (await post(true)).headers.has("idempotency-replayed");
  });
});

test("a downstream 401 frees the key", async (t) => {
  const app = express()
    .set("env", "test")
    .use(idempotency(options({ onLeaseOver: "markUncertain" })));
  const post = await listen(
    t,
    app.use((req, res, next) => (req.get("X-User") ? res.end() : next({ status: 401 }))),
  );
  assert.deepEqual([(await post()).status, (await post({ headers: { "X-User": "anna" } })).status], [401, 200]);
});

test("Fastify: register without await", async (t) => {
  const preHandler = async (request: FastifyRequest, reply: FastifyReply) =>
    request.headers["x-user"] ? undefined : reply.code(401).send();
  const app = Fastify();
  app.post("/login", { config: { idempotency: false } }, created);
  app.register(async (child) => child.post("/early-child", { preHandler, config: { idempotency: true } }, created));
  app.post("/early", { preHandler, config: { idempotency: true } }, created);
  app.register(import("../../src/fastify.js"), options());
  app.post("/late", { preHandler }, created);
  app.post("/own-errors", { preHandler, errorHandler: () => "error" }, created);
  app.register(async (child) => child.post("/late-child", { preHandler }, created));
  app.post("/off", { config: { idempotency: false } }, created);
  app.setErrorHandler((_error, _request, reply) => reply.code(555).send());
  const post = await listen(t, await fastifyListener(app));
  for (const path of ["/early", "/early-child", "/late", "/own-errors", "/late-child"]) {
    const request = { path, key: randomUUID(), headers: { "X-User": "anna" } };
    assert.equal((await post(request)).text, (await post(request)).text, path);
    assert.equal((await post({ ...request, headers: {} })).status, 401, path);
    assert.equal(kindOf(await post({ ...request, key: undefined })), "key-missing", path);
  }
  for (const [path, status] of Object.entries({
    "/login": 201,
    "/off": 201,
    "/unknown": 404,
  })) {
    assert.equal((await post({ path, key: undefined })).status, status, path);
  }
});

const optIn = { config: { idempotency: true } };
const inScope = (app: FastifyInstance) =>
  app.register(async (child) => child.register(plugin, options()).post("/in", created));
const setUps: [string, (app: FastifyInstance) => unknown, RegExp | undefined][] = [
  [
    "an earlier route",
    (app) => app.post("/a", created).register(plugin, options()),
    /POST \/a is declared before.*idempotency: true.*idempotency: false/s,
  ],
  [
    "an earlier child's route",
    (app) => app.register(async (child) => child.delete("/a", created)).register(plugin, options()),
    /DELETE \/a is declared before/,
  ],
  ["an earlier read", (app) => app.get("/a", created).register(plugin, options()), undefined],
  [
    "an earlier unlisted method",
    (app) => app.put("/a", created).register(plugin, options({ methods: ["POST"] })),
    undefined,
  ],
  ["an earlier route with its own plugin", (app) => inScope(app).register(plugin, options()), undefined],
  ["an earlier route without global", (app) => app.post("/a", created).register(plugin, { global: false }), undefined],
  ["a route outside", (app) => inScope(app).post("/a", created), undefined],
  ["a mark outside", (app) => inScope(app).post("/a", optIn, created), /POST \/a is outside/],
  [
    "a mark in a sibling",
    (app) => inScope(app.register(async (child) => child.post("/a", optIn, created))),
    /POST \/a is outside/,
  ],
  [
    "a plugin without routes",
    (app) => app.register(async (child) => child.register(plugin, options())).post("/a", created),
    /POST \/a is outside/,
  ],
  [
    "a misspelt option",
    (app) => app.register(plugin, options()).post("/a", { config: { idempotency: { leas: 1 } as never } }, created),
    /leas/,
  ],
];
for (const [name, setUp, message] of setUps) {
  test(`Fastify ${message ? "does not start" : "starts"} with ${name}`, async () => {
    const app = Fastify();
    setUp(app);
    await (message ? assert.rejects(async () => await app.ready(), { name: "BadOptions", message }) : app.ready());
  });
}

test("Fastify: unknown policy fails", async () => {
  const app = Fastify().register(plugin, options({ onLeaseOver: "retry" as never }));
  await assert.rejects(async () => await app.ready(), BadOptions);
});

test("Hono: outer headers stay current", async () => {
  let requests = 0;
  const app = new Hono().use((c, next) => {
    c.header("X-Request", String(++requests));
    return next();
  });
  app.post("/", honoIdempotency(options()), (c) => c.text("done"));
  const request = keyed(randomUUID());
  const seen = [await app.fetch(request), await app.fetch(request)].map(({ headers }) => [
    headers.get("x-request"),
    headers.get("idempotency-replayed"),
  ]);
  assert.deepEqual(seen, [
    ["1", null],
    ["2", "true"],
  ]);
});

test("a decoded body drops Content-Encoding", async (t) => {
  const upstream = await serve((_req, res) => res.setHeader("Content-Encoding", "gzip").end(gzipSync("done")));
  t.after(upstream.close);
  const route = withIdempotency(() => fetch(`http://127.0.0.1:${upstream.port}`), options());
  const request = keyed(randomUUID());
  for (const response of [await route(request), await route(request)]) {
    assert.deepEqual([response.headers.get("content-encoding"), await response.text()], [null, "done"]);
  }
});

test("fetch: broken stream is not stored", async () => {
  for (const maxResponse of [1, 100]) {
    const body = new ReadableStream({
      start: (controller) => controller.enqueue(Buffer.from("half")),
      pull: (controller) => controller.error(new Error("broken")),
    });
    const route = withIdempotency(() => new Response(body), options({ maxResponse, onLeaseOver: "markUncertain" }));
    const request = keyed(randomUUID());
    await assert.rejects(async () => (await route(request)).text(), /broken/);
    await eventually("uncertain", async () => (await (await route(request)).text()).includes("/uncertain"));
  }
});

test("fetch: scope with fewer arguments", async () => {
  const common = { client: here.client, onLeaseOver: "takeOver" } as const;
  const handler = (_request: Request, user: string, id: number) => new Response(user + id);
  for (const route of [
    withIdempotency(handler, { ...common, scope: (request: Request) => request.url }),
    withIdempotency(handler, { ...common, scope: (_request, user) => user }),
    withIdempotency((r, user: string, id: number) => handler(r, user, id), { ...common, scope: (r) => r.url }),
  ]) {
    assert.equal(await (await route(keyed(randomUUID()), "anna", 1)).text(), "anna1");
  }
});

test("falls back to a middleware's key", async (t) => {
  const app = express()
    .set("env", "test")
    .use((req, _res, next) => {
      req.headers["idempotency-key"] = "from-express";
      next();
    });
  app.post("/", idempotency(options()), (_req, res) => res.end());
  const fastify = Fastify().register(plugin, options()).post("/", created);
  fastify.addHook("preHandler", async ({ headers }) => {
    headers["idempotency-key"] = "from-fastify";
  });
  for (const listener of [app, await fastifyListener(fastify)]) {
    const post = await listen(t, listener);
    const request = { key: undefined, headers: { "Content-Type": "application/json" }, body: "[1]" };
    assert.deepEqual([(await post(request)).isReplay, (await post(request)).isReplay], [false, true]);
    assert.equal(kindOf(await post({ ...request, body: "[2]" })), "mismatch");
    assert.match((await post({ ...request, key: randomUUID() })).text, /middleware changed Idempotency-Key/);
    assert.equal(kindOf(await post({ headers: { "Idempotency-Key": ["a", "a"] } })), "key-malformed");
  }
});

test("fingerprints a Set by content", async () => {
  const post = async (key: string, value: unknown) =>
    (await withIdempotency(created, options({ fingerprint: () => value }))(keyed(key))).status;
  const [one, two] = [new Set([1]), new Set([2])];
  assert.deepEqual([await post("set", one), await post("set", one), await post("set", two)], [201, 201, 422]);
  assert.deepEqual([await post("released", {}), await post("released", one)], [201, 201]);
});

test("Fastify: onSend ends each transaction", async (t) => {
  let [open, commits] = [0, 0];
  const app = Fastify()
    .register(plugin, options())
    .post("/", async () => [randomUUID()]);
  app.addHook("preHandler", async () => void open++);
  app.addHook("onSend", async (_request, reply, payload) => {
    reply.header("Content-Encoding", "custom");
    return `<${JSON.parse(payload as string)}>`;
  });
  app.addHook("onSend", (_request, reply, _payload, done) => {
    if (commits++ === 0) {
      return done(new Error("COMMIT failed"));
    }
    reply.header("X-Open", --open);
    done();
  });
  const post = await listen(t, await fastifyListener(app));
  const [failed, first, retry, other] = [await post(), await post(), await post(), await post({ path: "/?other" })];
  assert.deepEqual([failed.status, first.isReplay, retry.text, kindOf(other)], [500, false, first.text, "mismatch"]);
  assert.deepEqual([other.headers["x-open"], other.headers["content-encoding"]], ["0", undefined]);
});
