import { createRequire } from "node:module";
import { Readable } from "node:stream";
import { pipeline } from "node:stream/promises";
import timeout from "connect-timeout";
import cors from "cors";
import type { Request, RequestHandler, Response } from "express";
import { idempotency, idempotencyErrors } from "../src/express.js";
import { type IdempotencyOptions, mergeOptions } from "../src/http/options.js";
import { announce, CORS, MAX_BODY, MOVED, OrderService, port, TIMEOUT } from "./orders.js";

const isExpress4 = process.argv.includes("--express4");
const express: typeof import("express") = isExpress4
  ? createRequire(import.meta.url)("express4")
  : (await import("express")).default;
const orders = new OrderService();
const app = express();

app.get("/live", (_req, res) => void res.status(204).end());
app.get("/runs", (_req, res) => void res.json(orders.runs()));
app.get("/hooks", (_req, res) => void res.json(orders.hooks()));
app.post("/gates/:name", (req, res) => {
  orders.open(req.params.name);
  res.status(204).end();
});
app.get("/flags/:name", (req, res) => void res.sendStatus(orders.hasFlag(req.params.name) ? 200 : 404));

const limiter: RequestHandler = (req, res, next) =>
  req.get("X-Limit") ? void res.sendStatus(Number(req.get("X-Limit"))) : next();
const parsers = [
  limiter,
  express.json({ limit: MAX_BODY, type: ["application/json", "application/*+json"] }),
  express.raw({ limit: MAX_BODY, type: () => true }),
];

// Express 4 does not handle rejected promises.
const order: RequestHandler = isExpress4 ? (req, res, next) => void respond(req, res).catch(next) : respond;

async function respond(req: Request, res: Response): Promise<void> {
  const { rawHeaders, headers, body, idempotency: handle } = req;
  const response = await orders.order({ rawHeaders, headers, body, handle });
  res.once("finish", () => void response.background?.());
  res.status(response.status).set(response.headers);
  if (response.body === undefined || typeof response.body === "string" || response.body instanceof Buffer) {
    // Not `send`, which would add a charset and an ETag.
    res.end(response.body);
  } else {
    await pipeline(Readable.from(response.body), res);
  }
}

const options = orders.options<Request>();
const router = express.Router();
router.use("/private", (req, res, next) => (req.get("X-User") ? next() : void res.sendStatus(401)));
router.use("/nested", idempotency(options.orders));
for (const [path, others] of Object.entries(options.others)) {
  const own = mergeOptions(options.orders, others) as IdempotencyOptions<Request>;
  const method = path === "patch" ? "patch" : "post";
  router[method](`/${path}`, idempotency(own), ...parsers, order);
}
router.use(idempotency(options.orders));
router.use((req, res, next) => {
  const status = MOVED[req.originalUrl];
  return status ? res.redirect(status, "/orders") : next();
});
router.put("/marked", idempotency(options.orders), ...parsers, order);
router.delete("/marked", idempotency(options.orders), ...parsers, order);
router.post("/", ...parsers, order);
router.put("/any", ...parsers, order);
router.delete("/any", ...parsers, order);
router.get("/:order", (req, res) => {
  const read = orders.read(Number(req.params.order));
  res.set("X-Reads", String(read.reads)).json(read);
});
app.use("/orders/timed", timeout(TIMEOUT));
app.use("/orders/cors", cors(CORS));
app.use("/orders", router);
app.use(idempotencyErrors());

const server = app.listen(port(), "127.0.0.1", () => announce(server));
