/** Simulates releases of the frameworks and of Node.js that rename private state. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { getRequestListener } from "@hono/node-server";
import { Module, Post } from "@nestjs/common";
import { ExternalContextCreator, NestFactory } from "@nestjs/core";
import express, { type RequestHandler } from "express";
import { Hono } from "hono";
import { timeout } from "hono/timeout";
import { idempotency } from "../../src/express.js";
import { honoIdempotency } from "../../src/fetch.js";
import { hasTimeout } from "../../src/http/hono-routes.js";
import { ClaimlockModule, Idempotent } from "../../src/nest.js";
import { listen } from "./adapters.js";
import { world } from "./support.js";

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
  return express().post("/", first, idempotency(options()), (_req, res) => void res.json(res.closed));
}

for (const [name, create] of Object.entries({
  Express: (change: typeof rename) => onExpress((req) => change(req, "next")),
  "Node.js": (change: typeof rename) => onExpress((_req, res) => change(res, "_header")),
  Hono: (change: typeof rename) => {
    const app = mounted(new Hono().post("/", (c) => c.text("paid")));
    change(Object(app.routes[0]).handler, "__COMPOSED_HANDLER");
    return getRequestListener(new Hono().use(honoIdempotency(options())).route("/", app).fetch);
  },
})) {
  test(`${name}: a rename warns`, async (t) => {
    const { mock } = t.mock.method(process, "emitWarning", () => {});
    for (const [warnings, change] of [() => {}, rename].entries()) {
      const post = await listen(t, create(change));
      assert.deepEqual([(await post()).status, (await post()).isReplay, mock.callCount()], [200, true, warnings]);
    }
    assert.match(String(mock.calls[0]?.arguments[0]), new RegExp(`version of ${name}`));
  });
}

test("a disconnect is hidden without _closed", async (t) => {
  const app = onExpress((_req, res) => Object.defineProperty(res, "closed", { configurable: true, value: true }));
  const post = await listen(t, app);
  assert.equal((await post()).text, "false");
});

test("Hono: a timeout in nested applications", () => {
  assert.ok(hasTimeout(mounted(mounted(new Hono().use(timeout(1)))).routes));
});

test("NestJS: a marked route warns outside HTTP", async (t) => {
  @Idempotent(options())
  class Orders {
    @Post() @Idempotent() pay() {}
    consume() {}
  }
  @Module({ imports: [ClaimlockModule.forRoot()], providers: [Orders] })
  class App {}
  const app = await NestFactory.createApplicationContext(App, { logger: false });
  t.after(() => app.close());
  const { mock } = t.mock.method(process, "emitWarning", () => {});
  const [creator, orders, _] = [app.get(ExternalContextCreator), app.get(Orders), undefined];
  for (const name of ["consume", "pay"] as const) {
    await creator.create(orders, orders[name], name, _, _, _, _, _, "rpc")({});
  }
  assert.match(String(mock.calls[0]?.arguments[0]), /Orders.pay does not protect rpc/);
});
