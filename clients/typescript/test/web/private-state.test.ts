/** Simulates releases of the frameworks and of Node.js that rename private state. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { getRequestListener } from "@hono/node-server";
import { Module, Post } from "@nestjs/common";
import { ExternalContextCreator, NestFactory } from "@nestjs/core";
import express, { type RequestHandler } from "express";
import Fastify from "fastify";
import { Hono } from "hono";
import { timeout } from "hono/timeout";
import { idempotency } from "../../src/express.js";
import { idempotency as plugin } from "../../src/fastify.js";
import { honoIdempotency } from "../../src/fetch.js";
import { hasTimeout } from "../../src/http/hono-routes.js";
import { ClaimlockModule, Idempotent } from "../../src/nest.js";
import { listen, world } from "./support.js";

const w = world();
const options = () => ({ client: w.client, shared: true, onLeaseOver: "takeOver" }) as const;
const mounted = (app: Hono) => new Hono().route("/", app.onError(Response.error));

function rename(target: object, name: string): void {
  Reflect.set(target, "renamed", Reflect.get(target, name));
  Reflect.deleteProperty(target, name);
}

function onExpress(prepare: (req: object, res: object) => void) {
  const first: RequestHandler = (req, res, next) => {
    prepare(req, res);
    next();
  };
  return express()
    .set("env", "test")
    .post("/", first, idempotency(options()), (_req, res) => void res.json(res.closed));
}

for (const [name, create] of Object.entries({
  Express: (change: typeof rename) => onExpress((req) => change(req, "next")),
  "Express routes": (change: typeof rename) => onExpress((req) => change(Object(req).route, "stack")),
  "Node.js": (change: typeof rename) => onExpress((_req, res) => change(res, "_header")),
  Hono: (change: typeof rename) => {
    const app = mounted(new Hono().post("/", (c) => c.text("paid")));
    change(Object(app.routes[0]).handler, "__COMPOSED_HANDLER");
    return getRequestListener(
      new Hono()
        .onError((error, c) => c.text(error.message, 500))
        .use(honoIdempotency(options()))
        .route("/", app).fetch,
    );
  },
})) {
  test(`${name}: a rename fails the request`, async (t) => {
    const [post, changed] = [
      await listen(
        t,
        create(() => {}),
      ),
      await listen(t, create(rename)),
    ];
    assert.deepEqual([(await post()).status, (await post()).isReplay], [200, true]);
    assert.match((await changed()).text, new RegExp(`version of ${name.split(" ")[0]}`));
  });
}

test("Fastify: unreadable routes stop the start", async () => {
  const app = Fastify().register(plugin, options()).post("/", Response.error);
  const { printRoutes } = app;
  app.printRoutes = (given) => printRoutes({ ...given });
  await assert.rejects(async () => await app.ready(), /version of Fastify/);
});

test("a disconnect is hidden without _closed", async (t) => {
  const app = onExpress((_req, res) => Object.defineProperty(res, "closed", { configurable: true, value: true }));
  const post = await listen(t, app);
  assert.equal((await post()).text, "false");
});

test("Hono: a timeout in nested applications", () => {
  assert.ok(hasTimeout(mounted(mounted(new Hono().use(timeout(1)))).routes));
});

test("NestJS: a marked route fails outside HTTP", async (t) => {
  @Idempotent(options())
  class Orders {
    @Post() @Idempotent() pay() {}
    consume() {}
  }
  @Module({ imports: [ClaimlockModule.forRoot()], providers: [Orders] })
  class App {}
  const app = await NestFactory.createApplicationContext(App, { logger: false });
  t.after(() => app.close());
  const [creator, orders, _] = [app.get(ExternalContextCreator), app.get(Orders), undefined];
  const call = (name: "consume" | "pay") => creator.create(orders, orders[name], name, _, _, _, _, _, "rpc")({});
  await call("consume");
  await assert.rejects(call("pay"), /Orders.pay does not protect rpc/);
});
