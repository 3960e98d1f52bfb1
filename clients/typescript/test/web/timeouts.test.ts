import assert from "node:assert/strict";
import { AsyncResource } from "node:async_hooks";
import { once } from "node:events";
import type { RequestListener } from "node:http";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { getRequestListener } from "@hono/node-server";
import {
  Controller,
  Module,
  type NestInterceptor,
  Post,
  ServiceUnavailableException,
  UseInterceptors,
} from "@nestjs/common";
import { type AbstractHttpAdapter, APP_INTERCEPTOR } from "@nestjs/core";
import { ExpressAdapter } from "@nestjs/platform-express";
import { FastifyAdapter } from "@nestjs/platform-fastify";
import compression from "compression";
import connectTimeout from "connect-timeout";
import express, { type ErrorRequestHandler, type RequestHandler, type Response } from "express";
import Fastify, { type FastifyReply, type RouteShorthandOptions } from "fastify";
import { Hono, type MiddlewareHandler } from "hono";
import { timeout as honoTimeout } from "hono/timeout";
import { map, timeout } from "rxjs";
import { idempotency, idempotencyErrors } from "../../src/express.js";
import { idempotency as plugin } from "../../src/fastify.js";
import { honoIdempotency } from "../../src/fetch.js";
import { ORPHAN_TIMEOUT } from "../../src/http/capture.js";
import { NoEffect } from "../../src/index.js";
import { ClaimlockModule, Idempotent } from "../../src/nest.js";
import { fastifyListener, nestListener } from "./adapters.js";
import { type Answer, eventually, gate, kindOf, listen, world } from "./support.js";

const LIMIT = 3000;
const w = world();
// `fingerprint` leaves the body unread, because Fastify 5.12 cancels `handlerTimeout` once it has been read.
const options = () => ({ client: w.client, shared: true, onLeaseOver: "takeOver", fingerprint: () => 1 }) as const;

type Pay = () => Promise<object>;
type App = (pay: Pay) => RequestListener | Promise<RequestListener>;

const onIdle =
  (listener: RequestHandler): RequestHandler =>
  (req, res, next) => {
    res.setTimeout(LIMIT, () => listener(req, res, next));
    next();
  };
const socketTimeout = onIdle((_req, res) => res.sendStatus(408));
const delayed500 = onIdle((_req, res) => setTimeout(() => res.sendStatus(500), 20));
const respondAndFail = onIdle((_req, res, next) => res.status(500).end(() => next(new Error("timeout"))));
const awaited500: RequestHandler = (_req, res, next) => {
  void once(res.setTimeout(LIMIT), "timeout").then(() => res.sendStatus(500));
  next();
};
const onExpress =
  (outer: RequestHandler[], inner: RequestHandler[] = []): App =>
  (pay) =>
    express()
      .set("env", "test")
      .use(compression({ threshold: 0 }), ...outer)
      .post("/", idempotency(options()), ...inner, async (_req, res) => void res.status(201).json(await pay()))
      .use(idempotencyErrors());

const endIfSent: ErrorRequestHandler = (error, _req, res, next) => (res.headersSent ? res.end() : next(error));
const failOnce = (res: Response, body: { runs?: number }) => res.status(201).json(body.runs === 1 ? 1n : body);
const responding =
  (respond: (res: Response, body: object) => unknown): App =>
  (pay) =>
    express()
      .set("env", "test")
      .use(connectTimeout(LIMIT))
      .post("/", idempotency(options()), (_req, res) => pay().then((body) => void respond(res, body)))
      .use(endIfSent);

const onFastify =
  (route: RouteShorthandOptions, handler = (pay: Pay, _reply: FastifyReply): unknown => pay()): App =>
  (pay) =>
    fastifyListener(
      Fastify()
        .register(plugin, options())
        .post("/", route, (_request, reply) => handler(pay, reply.code(201))),
    );
const handlerTimeout = { handlerTimeout: LIMIT };
const slowHook: RouteShorthandOptions = { ...handlerTimeout, preSerialization: () => sleep(20) };
const failingHook: RouteShorthandOptions = { ...handlerTimeout, preSerialization: () => Promise.reject(new Error()) };
const timerHook: RouteShorthandOptions = {
  onRequest: async (_request, reply) => void setTimeout(() => reply.sent || reply.code(503).send(), LIMIT).unref(),
};

const sendAwaited = async (pay: Pay, reply: FastifyReply) => reply.send(await pay());
const sendTwice = async (pay: Pay, reply: FastifyReply) => reply.send(await pay()).send("second");
const sendLater = async (pay: Pay, reply: FastifyReply) => {
  void pay().then((body) => reply.send(body));
  return reply;
};

const onHono =
  (outer: MiddlewareHandler[], inner: MiddlewareHandler[] = []): App =>
  (pay) =>
    getRequestListener(
      new Hono().use(...outer, honoIdempotency(options()), ...inner).post("/", async (c) => c.json(await pay(), 201))
        .fetch,
    );

class TimeLimit implements NestInterceptor {
  intercept: NestInterceptor["intercept"] = (_context, next) => next.handle().pipe(timeout(LIMIT));
}
const redact: NestInterceptor = { intercept: (_context, next) => next.handle().pipe(map(() => ({}))) };
const unserializable: NestInterceptor = { intercept: (_context, next) => next.handle().pipe(map(() => ({ id: 1n }))) };
const empty: NestInterceptor = { intercept: (_context, next) => next.handle().pipe(map(() => undefined)) };

function onNest(
  platform: AbstractHttpAdapter,
  outer: (typeof TimeLimit)[] = [],
  ...inner: Parameters<typeof UseInterceptors>
): App {
  return (pay) => {
    @Controller()
    class Orders {
      @Post() @Idempotent(options()) @UseInterceptors(...inner) order() {
        return pay();
      }
    }
    const providers = outer.map((useClass) => ({ provide: APP_INTERCEPTOR, useClass }));
    @Module({ imports: [ClaimlockModule.forRoot()], controllers: [Orders], providers })
    class Root {}
    return nestListener(Root, platform);
  };
}

function withOnSend(platform: FastifyAdapter): FastifyAdapter {
  platform.getInstance().addHook("onSend", async () => {});
  return platform;
}

function withSocketTimeout(platform: FastifyAdapter): FastifyAdapter {
  platform.getInstance().addHook("onRequest", async (_request, reply) => {
    reply.raw.setTimeout(LIMIT, () => reply.code(503).send());
  });
  return platform;
}

const timedExpress = () => new ExpressAdapter(express().use(connectTimeout(LIMIT)));
const timedFastify = () => withSocketTimeout(new FastifyAdapter());
const unanswered: App = (pay) => express().set("env", "test").use(connectTimeout(LIMIT), idempotency(options()), pay);
const declined = Object.assign(new Error("declined"), { statusCode: 402 });
const arrangements: [name: string, app: App, retry: "replay" | "empty" | "uncertain" | "runs", thrown?: Error][] = [
  ["connect-timeout outside", onExpress([connectTimeout(LIMIT)]), "replay"],
  ["connect-timeout inside", onExpress([], [connectTimeout(LIMIT)]), "replay"],
  ["res.setTimeout", onExpress([socketTimeout]), "replay"],
  ["res.setTimeout, delayed 500", onExpress([], [delayed500]), "replay"],
  ["res.setTimeout, awaited", onExpress([], [awaited500]), "replay"],
  ["res.setTimeout, listener's error", onExpress([], [respondAndFail]), "replay"],
  ["res.setTimeout, error", onExpress([socketTimeout]), "runs", new Error("failed")],
  ["connect-timeout, no body", responding((res) => res.status(201).end()), "empty"],
  ["connect-timeout, serialization fails", responding(failOnce), "runs"],
  ["connect-timeout, error", onExpress([connectTimeout(LIMIT)]), "runs", new Error("failed")],
  ["connect-timeout, NoEffect", onExpress([connectTimeout(LIMIT)]), "runs", new NoEffect("failed")],
  ["connect-timeout, thrown 402", onExpress([connectTimeout(LIMIT)]), "uncertain", declined],
  ["handlerTimeout, send(await)", onFastify(handlerTimeout, sendAwaited), "replay"],
  ["handlerTimeout", onFastify(handlerTimeout), "replay"],
  ["handlerTimeout, error", onFastify(handlerTimeout), "runs", new Error("failed")],
  ["handlerTimeout, thrown 402", onFastify(handlerTimeout), "uncertain", declined],
  ["handlerTimeout, onSend", onFastify({ ...handlerTimeout, onSend: async () => {} }), "uncertain"],
  ["handlerTimeout, preSerialization", onFastify(slowHook), "replay"],
  ["handlerTimeout, preSerialization, send(await)", onFastify(slowHook, sendAwaited), "replay"],
  ["handlerTimeout, preSerialization, second send", onFastify(slowHook, sendTwice), "replay"],
  ["handlerTimeout, preSerialization fails", onFastify(failingHook), "uncertain"],
  ["Fastify timer", onFastify(timerHook), "uncertain"],
  ["Hono outside", onHono([honoTimeout(LIMIT)]), "replay"],
  ["Nest outside", onNest(new ExpressAdapter(), [TimeLimit]), "replay"],
  ["Nest inside", onNest(new FastifyAdapter(), [], TimeLimit), "replay"],
  ["Nest, error", onNest(new ExpressAdapter(), [], TimeLimit), "runs", new Error("failed")],
  ["Nest, two interceptors", onNest(new ExpressAdapter(), [], TimeLimit, redact), "uncertain"],
  ["Nest, connect-timeout", onNest(timedExpress()), "replay"],
  ["Nest, connect-timeout, serialization fails", onNest(timedExpress(), [], unserializable), "uncertain"],
  ["Nest, setTimeout", onNest(timedFastify()), "replay"],
  ["Nest, setTimeout, no result", onNest(timedFastify(), [], empty), "empty"],
  ["Nest, setTimeout, serialization fails", onNest(timedFastify(), [], unserializable), "uncertain"],
  ["Nest, handlerTimeout", onNest(new FastifyAdapter(handlerTimeout)), "replay"],
  ["Nest, onSend", onNest(withOnSend(new FastifyAdapter()), [], TimeLimit), "uncertain"],
];

const settled = (post: () => Promise<Answer>) =>
  eventually("the claim ends", () => post().then((answer) => !answer.headers["retry-after"] && answer));

describe("a retry after a timeout", { concurrency: 6 }, () => {
  for (const [name, app, expected, thrown] of arrangements) {
    test(name, async (t) => {
      const paid = gate();
      let runs = 0;
      const pay = async () => {
        if (++runs === 1) {
          await paid.opened.then(() => thrown && Promise.reject(thrown));
        }
        return { runs };
      };
      const post = await listen(t, await app(pay));
      assert.ok([408, 500, 503, 504].includes((await post({ headers: { "Accept-Encoding": "gzip" } })).status));
      const duplicate = await post();
      paid.open();
      assert.deepEqual([runs, duplicate.status], [1, 409]);
      assert.equal(kindOf(duplicate), "in-flight");
      const retry = await settled(post);
      if (expected === "uncertain") {
        assert.equal(kindOf(retry), "uncertain");
      } else if (expected === "empty") {
        assert.deepEqual([retry.status, retry.text], [201, ""]);
      } else {
        assert.deepEqual([retry.status, retry.text], [201, JSON.stringify({ runs })]);
        assert.match(String(retry.headers["content-type"]), /^application\/json/);
      }
      assert.equal(runs, expected === "runs" ? 2 : 1);
    });
  }
});

const failCommit: NestInterceptor = {
  intercept: (_context, next) =>
    next.handle().pipe(
      map(() => {
        throw new ServiceUnavailableException();
      }),
    ),
};
const elsewhere = new AsyncResource("emitter");
const boundCallback = async (pay: Pay, reply: FastifyReply) => {
  await pay();
  elsewhere.runInAsyncScope(
    setImmediate,
    null,
    AsyncResource.bind(() => reply.code(503).send()),
  );
  return reply;
};
const failAfterIdle = async (pay: Pay, reply: FastifyReply) => {
  await Promise.all([pay(), once(reply.raw.setTimeout(LIMIT), "timeout")]);
  await new Promise(setImmediate);
  return reply.code(500).send();
};
const afterTimeout =
  (outer: RequestHandler, then: RequestHandler): App =>
  (pay) =>
    onExpress(
      [outer],
      [
        async (req, res, next) => {
          await Promise.all([pay(), Promise.race([once(req, "timeout"), once(res, "timeout")])]);
          setImmediate(then, req, res, next);
        },
      ],
    )(pay);
const failures: [name: string, app: App, runs: number][] = [
  ["Nest on Express, failed commit", onNest(new ExpressAdapter(), [], failCommit), 2],
  ["Nest on Fastify, failed commit", onNest(new FastifyAdapter(), [], failCommit), 2],
  ["Fastify, bound callback", onFastify({}, boundCallback), 2],
  [
    "Fastify, timer before a callback",
    (pay) => onFastify(timerHook, sendLater)(() => pay().then(() => new Promise(() => {}))),
    1,
  ],
  [
    "listener that only logs",
    afterTimeout(
      onIdle(() => {}),
      (_req, res) => res.sendStatus(500),
    ),
    2,
  ],
  ["Fastify, listener that only logs", onFastify({}, failAfterIdle), 2],
  ["halt with NoEffect", afterTimeout(connectTimeout(LIMIT), (_req, _res, next) => next(new NoEffect("halted"))), 2],
];

describe("a retry after a 5xx", { concurrency: 6 }, () => {
  for (const [name, app, runs] of failures) {
    test(name, async (t) => {
      const pay = t.mock.fn<Pay>(async () => ({}));
      const post = await listen(t, await app(pay));
      assert.ok((await post()).status >= 500);
      await settled(post);
      assert.equal(pay.mock.callCount(), runs);
    });
  }
});

test("an unseen end is uncertain", async (t) => {
  const { mock: timers } = t.mock.method(globalThis, "setTimeout");
  const pay = t.mock.fn<Pay>(() => new Promise(() => {}));
  const post = await listen(t, await unanswered(pay));
  await post();
  assert.equal(kindOf(await post()), "in-flight");
  timers.calls.find((call) => call.arguments[1] === ORPHAN_TIMEOUT)?.arguments[0]?.();
  assert.deepEqual([kindOf(await settled(post)), pay.mock.callCount()], ["uncertain", 1]);
});

test("Hono's timeout is refused after the middleware", async (t) => {
  const log = t.mock.method(console, "error", () => {});
  const post = await listen(t, await onHono([], [honoTimeout(LIMIT)])(() => assert.fail("the handler ran")));
  assert.equal((await post()).status, 500);
  assert.match(String(log.mock.calls[0]?.arguments), /mount timeout before honoIdempotency/);
});

test("a second response spares the first", async (t) => {
  const twice: RequestHandler = (_req, res) => void res.status(201).json(1).status(500).json(2);
  const post = await listen(t, express().set("env", "test").post("/", idempotency(options()), twice));
  for (const { status, text } of [await post(), await post()]) {
    assert.deepEqual([status, text], [201, "1"]);
  }
});
