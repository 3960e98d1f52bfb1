import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";
import { getRequestListener } from "@hono/node-server";
import {
  All,
  Controller,
  HttpException,
  Module,
  type ModuleMetadata,
  type NestInterceptor,
  Post,
  Query,
  SetMetadata,
  UseInterceptors,
} from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import { ExpressAdapter } from "@nestjs/platform-express";
import { FastifyAdapter } from "@nestjs/platform-fastify";
import express, { type RequestHandler } from "express";
import Fastify from "fastify";
import { Hono } from "hono";
import { timeout } from "rxjs";
import { idempotency } from "../../src/express.js";
import { idempotency as plugin } from "../../src/fastify.js";
import { honoIdempotency, withIdempotency } from "../../src/fetch.js";
import { ClaimlockModule, Idempotent, Locked } from "../../src/nest.js";
import { express4, fastifyListener, nestListener, nestModule } from "./adapters.js";
import { gate, kindOf, listen, world } from "./support.js";

// Applies the start-up checks as in production.
delete process.env.NODE_TEST_CONTEXT;
delete process.env.NODE_ENV;

const here = world();
const options = () => ({ client: here.client, shared: true, onLeaseOver: "markUncertain" }) as const;
const onlyPost = () => ({ ...options(), methods: ["POST"] });
const moved = async () => new Response(null, { status: 308 });
const paid = () => Response.redirect("http://localhost/receipt", 307);

function onExpress(create: typeof express) {
  const once = idempotency(options());
  const end: RequestHandler = (_req, res) => res.sendStatus(308);
  return create()
    .all("/listed", idempotency(onlyPost()), end)
    .all(/.*/, once)
    .use(once)
    .all("/wide", end)
    .all("/marked", (req, res, next) => once(req, res, next), end);
}

for (const [name, create] of Object.entries({
  "Express 5": () => onExpress(express),
  "Express 4": () => onExpress(express4),
  Fastify: () => {
    const app = Fastify().register(plugin, onlyPost()).all("/wide", moved);
    app.all("/marked", { config: { idempotency: true } }, moved);
    return fastifyListener(app.all("/listed", { config: { idempotency: onlyPost() } }, moved));
  },
  "Fastify without a list": () => {
    const app = Fastify().register(plugin, options()).all("/wide", moved);
    app.all("/marked", { config: { idempotency: true } }, moved);
    return fastifyListener(app.all("/listed", { config: { idempotency: onlyPost() } }, moved));
  },
  Hono: () => {
    const once = honoIdempotency(options());
    const app = new Hono().put("/listed", honoIdempotency(onlyPost()), moved);
    return getRequestListener(app.use(once).all("/wide", moved).all("/marked", once, moved).fetch);
  },
  fetch: () => {
    const [marked, listed] = [withIdempotency(paid, options()), withIdempotency(paid, onlyPost())];
    return getRequestListener((request) => (request.url.endsWith("/listed") ? listed : marked)(request));
  },
  NestJS: () => {
    const dropsMetadata: MethodDecorator = () => ({ value: (() => moved()) as never });
    @Controller()
    @Idempotent(options())
    class Orders {
      @All("wide") wide() {}
      @All("marked") @dropsMetadata @Idempotent() marked() {}
      @All("listed") @Idempotent(onlyPost()) listed() {}
    }
    return nestListener(nestModule(Orders), new ExpressAdapter());
  },
})) {
  test(`${name}: a route's mark protects its writes`, async (t) => {
    const send = await listen(t, await create());
    // The Fastify plugin lists its methods.
    const keyed = name === "Fastify" ? [] : ["PUT /wide", "DELETE /wide"];
    const replayed = ["PUT /marked", "DELETE /marked", "POST /wide", ...keyed];
    for (const line of [...replayed, "GET /marked", "PUT /wide", "PUT /listed"]) {
      const [method, path] = line.split(" ");
      const request = { method, path, key: randomUUID() };
      await send(request);
      assert.equal((await send(request)).isReplay, replayed.includes(line), line);
      const needsKey = replayed.includes(line) && (name === "fetch" ? method === "POST" : !keyed.includes(line));
      assert.equal((await send({ ...request, key: undefined })).status === 400, needsKey, `${line} without a key`);
    }
  });
}

test("withIdempotency can wrap a router", async (t) => {
  const app = new Hono().all("/a/", (c) => c.redirect("/a", 307)).all("/a", (c) => c.text("paid"));
  const send = await listen(t, getRequestListener(withIdempotency(app.fetch, options())));
  for (const [path, status] of Object.entries({ "/a/": 307, "/a": 200 })) {
    assert.equal((await send({ path })).status, status);
    assert.equal((await send({ path, method: "PUT", key: undefined })).status, status);
    assert.equal((await send({ path, key: undefined })).status, 400);
  }
});

for (const use of ["key", "fencingToken", "downstreamKey", "saveCheckpoint"] as const) {
  test(`interceptor error after ${use} blocks the key`, async (t) => {
    const intercept: NestInterceptor["intercept"] = async (context) => {
      const claim = context.switchToHttp().getRequest().idempotency;
      await (use === "key" || use === "fencingToken" ? claim[use] : claim[use]("paid"));
      throw new HttpException("", 503);
    };
    @Controller()
    class Orders {
      @Post() @Idempotent(options()) @UseInterceptors({ intercept }) order() {}
    }
    const post = await listen(t, await nestListener(nestModule(Orders), new FastifyAdapter()));
    assert.deepEqual([(await post()).status, kindOf(await post())], [503, "uncertain"]);
  });
}

test("NestJS rejects an ineffective mark", async () => {
  class Resolver {
    @Idempotent(options()) pay() {}
  }
  @Idempotent(options())
  class Gateway {
    pay() {}
  }
  @Controller()
  class Consumer {
    @Post() @SetMetadata("microservices:pattern", ["pay"]) @Idempotent(options()) pay() {}
  }
  for (const [cause, metadata] of Object.entries<ModuleMetadata>({
    "Resolver.pay": { providers: [Resolver] },
    Gateway: { providers: [{ provide: "gateway", useFactory: () => new Gateway() }] },
    "Consumer.pay": { controllers: [Consumer] },
    ClaimlockModule: { controllers: [Consumer], imports: [] },
  })) {
    @Module({ imports: [ClaimlockModule.forRoot()], ...metadata })
    class App {}
    await assert.rejects(NestFactory.createApplicationContext(App, { logger: false }), new RegExp(cause));
  }
});

for (const Platform of [ExpressAdapter, FastifyAdapter]) {
  test(`${Platform.name}: only entering the handler blocks a key`, async (t) => {
    const [validated, lock] = [gate(), randomUUID()];
    const pipe = { transform: (status?: string) => status && Promise.reject(new HttpException("", Number(status))) };
    const hurry: NestInterceptor = { intercept: (_context, next) => next.handle().pipe(timeout(1)) };
    let runs = 0;
    @Controller()
    @Idempotent(options())
    class Orders {
      @Post() @Locked(lock) order(@Query("status", pipe) _status?: string): unknown {
        runs++;
        return this.order();
      }
      @Post("slow") @UseInterceptors(hurry) slow(@Query({ transform: () => validated.opened }) _query: unknown) {
        runs++;
      }
    }
    @Module({ imports: [ClaimlockModule.forRoot({ client: here.client })], controllers: [Orders] })
    class App {}
    const post = await listen(t, await nestListener(App, new Platform()));
    for (const [path, status] of Object.entries({ "/?status=400": 400, "/?status=503": 503, "/slow": 500 })) {
      assert.equal((await post({ path })).status, status);
    }
    validated.open();
    assert.deepEqual([kindOf(await post()), kindOf(await post()), runs], ["lock-held", "uncertain", 1]);
  });
}
