/** A rate limiter's or a guard's refusal frees the key. The same status from the handler follows the policy. */
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import type { RequestListener } from "node:http";
import { test } from "node:test";
import fastifyRateLimit from "@fastify/rate-limit";
import { getRequestListener } from "@hono/node-server";
import { Controller, HttpException, Module, Post, type Type, UseGuards } from "@nestjs/common";
import { ExpressAdapter } from "@nestjs/platform-express";
import { FastifyAdapter } from "@nestjs/platform-fastify";
import { ThrottlerGuard, ThrottlerModule } from "@nestjs/throttler";
import express, { type Express, type RequestHandler } from "express";
import { rateLimit } from "express-rate-limit";
import Fastify, { type FastifyInstance } from "fastify";
import { Hono, type MiddlewareHandler } from "hono";
import { bearerAuth } from "hono/bearer-auth";
import { idempotency } from "../../src/express.js";
import { idempotency as plugin } from "../../src/fastify.js";
import { honoIdempotency } from "../../src/fetch.js";
import { ClaimlockModule, Idempotent } from "../../src/nest.js";
import { express4, fastifyListener, nestListener } from "./adapters.js";
import { kindOf, listen, world } from "./support.js";

const w = world();
const options = () => ({ client: w.client, shared: true, onLeaseOver: "markUncertain" }) as const;
/** Each limiter admits one request of each caller. */
const callerOf = ({ headers }: { headers?: { authorization?: string | undefined } }) => String(headers?.authorization);
/** Each handler has charged, and passes on the provider's 429. */
const apps: Record<string, () => RequestListener | Promise<RequestListener>> = {};

const pay: RequestHandler = (_req, res) => void res.sendStatus(429);
const charge = () => Promise.reject(Object.assign(new Error("too many charges"), { status: 429 }));
const arrangements: Record<string, (app: Express, once: RequestHandler, limit: RequestHandler) => Express> = {
  outside: (app, once, limit) => app.post("/", limit, once, pay),
  inside: (app, once, limit) => app.post("/", once, limit, pay),
  "on the application": (app, once, limit) => app.use(once, limit).post("/", pay),
  "on a later route": (app, once, limit) => app.use(once).post("/", limit, pay),
  "last on a route of its own": (app, once, limit) => app.post("/", once, limit).post("/", pay),
  "in a wrapper": (app, once, limit) => app.post("/", once, (...args) => limit(...args)).post("/", pay),
  "in a wrapper that names req": (app, once, limit) => app.post("/", once, (req, ...rest) => limit(req, ...rest), pay),
  "in a callback": (app, once, limit) =>
    app.post("/", once, (req, res, next) => limit(req, res, (error) => next(error))).post("/", pay),
  "before a handler that catches": (app, once, limit) =>
    app.post("/", once, limit, async (_req, res, next) => {
      try {
        // The next request must not charge again.
        res.json(await charge());
      } catch (error) {
        next(error);
      }
    }),
  "before a handler with a promise": (app, once, limit) =>
    app.post("/", once, limit, (_req, res, next) => void charge().then(res.json).catch(next)),
  "before a handler that ignores next": (app, once, limit) => {
    app
      .use(once)
      .route("/")
      .post(limit, (_req, res, _next) => void res.sendStatus(429))
      .put(pay);
    return app;
  },
};
for (const [version, create] of Object.entries({ "Express 5": express, "Express 4": express4 })) {
  for (const [place, arrange] of Object.entries(arrangements)) {
    apps[`${version}, express-rate-limit ${place}`] = () =>
      arrange(create().set("env", "test"), idempotency(options()), rateLimit({ limit: 1, keyGenerator: callerOf }));
  }
}

for (const hook of ["onRequest", "preHandler"] as const) {
  apps[`Fastify, @fastify/rate-limit in ${hook}`] = async () => {
    const app = Fastify();
    await app.register(plugin, options()).register(fastifyRateLimit, { max: 1, keyGenerator: callerOf, hook });
    return fastifyListener(app.post("/", async (_request, reply) => reply.code(429).send()));
  };
}

@Controller()
@UseGuards(ThrottlerGuard)
class Throttled {
  @Post(":order") @Idempotent() async pay() {
    throw new HttpException("", 429);
  }
}

function nestApp(controller: Type): Type {
  const throttler = ThrottlerModule.forRoot([{ ttl: 60_000, limit: 1, getTracker: callerOf }]);
  @Module({ imports: [ClaimlockModule.forRoot({ idempotency: options() }), throttler], controllers: [controller] })
  class App {}
  return App;
}

apps["NestJS, ThrottlerGuard outside"] = () => nestListener(nestApp(Throttled), new ExpressAdapter());
apps["NestJS, ThrottlerGuard inside the Express middleware"] = () =>
  nestListener(nestApp(Throttled), new ExpressAdapter(express().use(idempotency(options()))));
apps["NestJS, ThrottlerGuard inside the Fastify plugin"] = () => {
  const platform = new FastifyAdapter();
  platform.getInstance<FastifyInstance>().register(plugin, options()).register(plugin, options());
  return nestListener(nestApp(Throttled), platform);
};

for (const place of ["outside", "inside", "in a wrapper"]) {
  apps[`Hono, bearerAuth ${place}`] = () => {
    const used = new Set<string>();
    const auth = bearerAuth({ verifyToken: (token) => !used.has(token) && Boolean(used.add(token)) });
    const once: MiddlewareHandler = honoIdempotency(options());
    const layer: MiddlewareHandler = place === "in a wrapper" ? (...args) => auth(...args) : auth;
    const [first, second] = place === "outside" ? [layer, once] : [once, layer];
    const routes = new Hono()
      .onError((_error, c) => c.body(null, 401))
      .post("/", first, second, (c) => c.body(null, 429));
    return getRequestListener(new Hono().route("/", routes).fetch);
  };
}

for (const [name, create] of Object.entries(apps)) {
  test(name, async (t) => {
    const post = await listen(t, await create());
    const path = name.startsWith("NestJS") ? "/1" : "/";
    const as = (caller: string, key: string) => post({ path, key, headers: { Authorization: `Bearer ${caller}` } });
    const key = randomUUID();
    await as("anna", randomUUID());
    const [limited, passedOn, retry] = [await as("anna", key), await as("bert", key), await as("carl", key)];
    assert.deepEqual([limited.status, passedOn.status], [name.includes("Auth") ? 401 : 429, 429]);
    assert.equal(kindOf(retry), "uncertain");
  });
}

test("NestJS, a limiter in a method decorator", async (t) => {
  const limit: MethodDecorator = (_target, name) => {
    const value = async () => {
      throw new HttpException("", 429);
    };
    return { value: Object.defineProperty(value, "name", { value: name }) as never };
  };
  @Controller()
  class Decorated {
    @Post() @Idempotent() @limit async pay() {}
  }
  const post = await listen(t, await nestListener(nestApp(Decorated), new ExpressAdapter()));
  assert.deepEqual([(await post()).status, (await post()).status], [429, 429]);
});
