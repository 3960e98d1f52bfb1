import { Readable } from "node:stream";
import cors from "@fastify/cors";
import Fastify, { type FastifyReply, type FastifyRequest, type RouteShorthandOptions } from "fastify";
import { idempotency } from "../src/fastify.js";
import { mergeOptions } from "../src/http/options.js";
import { announce, CORS, MAX_BODY, MOVED, OrderService, port, TIMEOUT } from "./orders.js";

const orders = new OrderService();
const app = Fastify({ bodyLimit: MAX_BODY, forceCloseConnections: true });

app.removeAllContentTypeParsers();
app.addContentTypeParser(/^application\/(.+\+)?json/, { parseAs: "string" }, (_request, body, done) => {
  try {
    done(null, body === "" ? undefined : JSON.parse(body as string));
  } catch (error) {
    done(Object.assign(error as Error, { statusCode: 400 }));
  }
});
app.addContentTypeParser("*", { parseAs: "buffer" }, (_request, body, done) => done(null, body));

app.get("/live", (_request, reply) => reply.code(204).send());
app.get("/runs", async () => orders.runs());
app.get("/hooks", async () => orders.hooks());
app.post<{ Params: { name: string } }>("/gates/:name", (request, reply) => {
  orders.open(request.params.name);
  return reply.code(204).send();
});
app.get<{ Params: { name: string } }>("/flags/:name", (request, reply) =>
  reply.code(orders.hasFlag(request.params.name) ? 200 : 404).send(),
);

async function order(request: FastifyRequest, reply: FastifyReply): Promise<FastifyReply> {
  const { headers, body, idempotency: handle } = request;
  const response = await orders.order({ rawHeaders: request.raw.rawHeaders, headers, body, handle });
  const { background } = response;
  if (background !== undefined) {
    reply.raw.once("finish", () => void background());
  }
  reply.code(response.status).headers(response.headers);
  const whole = response.body === undefined || typeof response.body === "string" || response.body instanceof Buffer;
  return reply.send(whole ? response.body : Readable.from(response.body as AsyncIterable<Buffer>));
}

async function authenticate(request: FastifyRequest, reply: FastifyReply): Promise<void> {
  if (!request.headers["x-user"]) {
    await reply.code(401).send();
  }
}

async function limit({ headers }: FastifyRequest, reply: FastifyReply): Promise<void> {
  if (headers["x-limit"]) {
    await reply.code(Number(headers["x-limit"])).send();
  }
}

// Fastify 5.12 cancels `handlerTimeout` once the request body has been read.
async function timeLimit(_request: FastifyRequest, reply: FastifyReply): Promise<void> {
  reply.raw.setTimeout(TIMEOUT, () => reply.code(503).send());
}

// The plugin claims a key last, so routing hooks are always outside it.
app.addHook("onRequest", async ({ url }, reply) => MOVED[url] && reply.redirect("/orders", MOVED[url]));

const options = orders.options<FastifyRequest>();
await app.register(
  async (scope) => {
    // Not awaited, so that the suite covers routes that are declared before the plugin has loaded.
    scope.register(idempotency, options.orders);
    // Unlike the application's own hooks, one that a later `onRoute` adds follows the claim, as `@fastify/rate-limit` can.
    scope.register(async (inner) => {
      inner.addHook("onRoute", (route) => {
        route.preHandler = [route.preHandler ?? [], limit].flat();
      });
      inner.post("/uncertain", { config: { idempotency: options.others.uncertain } }, order);
    });
    scope.addHook("preHandler", async (request, reply) => request.url.includes("/uncertain") || limit(request, reply));
    scope.post("/", order);
    scope.route({ method: ["PUT", "DELETE"], url: "/any", handler: order });
    scope.route({ method: ["PUT", "DELETE"], url: "/marked", config: { idempotency: true }, handler: order });
    const { nested, cors: _cors, uncertain: _uncertain, ...routes } = options.others;
    scope.register(async (inner) => {
      await inner.register(cors, CORS);
      inner.post("/cors", order);
    });
    scope.register(async (inner) => {
      await inner.register(idempotency, mergeOptions<FastifyRequest>(options.orders, nested ?? {}));
      inner.post("/nested", order);
    });
    for (const [path, others] of Object.entries(routes)) {
      const own: RouteShorthandOptions = {
        config: { idempotency: others },
        preHandler: path === "private" ? authenticate : [],
        onRequest: path === "timed" ? timeLimit : [],
      };
      scope.route({ method: path === "patch" ? "PATCH" : "POST", url: `/${path}`, handler: order, ...own });
    }
    scope.get<{ Params: { order: string } }>("/:order", (request, reply) => {
      const read = orders.read(Number(request.params.order));
      return reply.header("X-Reads", read.reads).send(read);
    });
  },
  { prefix: "/orders" },
);

await app.listen({ port: port(), host: "127.0.0.1" });
announce(app.server);
