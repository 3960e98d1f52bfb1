import type { Server } from "node:http";
import { Readable } from "node:stream";
import { type HttpBindings, serve } from "@hono/node-server";
import { type Context, Hono, type MiddlewareHandler } from "hono";
import { cors } from "hono/cors";
import { HTTPException } from "hono/http-exception";
import { timeout } from "hono/timeout";
import { honoIdempotency, idempotencyClaim } from "../src/fetch.js";
import { isJson } from "../src/http/fingerprint.js";
import { mergeOptions } from "../src/http/options.js";
import { announce, CORS, MOVED, OrderService, port, TIMEOUT } from "./orders.js";

type Env = { Bindings: HttpBindings };
const orders = new OrderService();
const app = new Hono<Env>();

app.get("/live", (c) => c.body(null, 204));
app.get("/runs", (c) => c.json(orders.runs()));
app.get("/hooks", (c) => c.json(orders.hooks()));
app.post("/gates/:name", (c) => {
  orders.open(c.req.param("name"));
  return c.body(null, 204);
});
app.get("/flags/:name", (c) => c.body(null, orders.hasFlag(c.req.param("name")) ? 200 : 404));

async function order(c: Context<Env>): Promise<Response> {
  const bytes = Buffer.from(await c.req.arrayBuffer());
  const { status, headers, body, background } = await orders.order({
    rawHeaders: c.env.incoming.rawHeaders,
    headers: c.req.header(),
    body: isJson(c.req.header("content-type")) && bytes.length > 0 ? JSON.parse(bytes.toString()) : bytes,
    handle: idempotencyClaim(c),
  });
  void background?.();
  const isWhole = body === undefined || typeof body === "string" || body instanceof Buffer;
  return new Response(isWhole ? body : Readable.toWeb(Readable.from(body, { objectMode: false })), {
    status,
    headers: Object.entries(headers).flatMap(([name, values]) =>
      [values].flat().map((value): [string, string] => [name, value]),
    ),
  });
}

const limiter: MiddlewareHandler<Env> = async (c, next) =>
  c.req.header("x-limit") ? new Response(null, { status: Number(c.req.header("x-limit")) }) : await next();

const options = orders.options<Context<Env>>((c) => c.req.header());
const byDefault = honoIdempotency(options.orders);
app.use("/orders/private", async (c, next) => (c.req.header("x-user") ? await next() : c.body(null, 401)));
app.use("/orders/timed", timeout(TIMEOUT, new HTTPException(503)));
app.use("/orders/cors", cors(CORS));
app.use("/orders/nested", byDefault);
for (const [path, others] of Object.entries(options.others)) {
  const own = honoIdempotency(mergeOptions<Context<Env>>(options.orders, others));
  app.on(path === "patch" ? "PATCH" : "POST", `/orders/${path}`, own, limiter, order);
}
for (const [path, status] of Object.entries(MOVED)) {
  app.use(path, byDefault, async (c, _next) => c.redirect("/orders", status));
}
app.on(["PUT", "DELETE"], "/orders/marked", byDefault, limiter, order);
app.use("/orders/any/*", byDefault).on(["PUT", "DELETE"], "/orders/any", limiter, order);
app.post("/orders", byDefault, limiter, order);
app.get("/orders/:order", byDefault, (c) => {
  const read = orders.read(Number(c.req.param("order")));
  return c.json(read, 200, { "X-Reads": String(read.reads) });
});

const server = serve({ fetch: app.fetch, port: port(), hostname: "127.0.0.1" }, () => announce(server as Server));
