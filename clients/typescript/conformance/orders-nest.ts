import "reflect-metadata";
import { Readable } from "node:stream";
import { text } from "node:stream/consumers";
import {
  All,
  type CanActivate,
  Controller,
  Get,
  Head,
  HttpCode,
  HttpException,
  Inject,
  Module,
  type NestInterceptor,
  NotFoundException,
  Param,
  Patch,
  Post,
  Req,
  Res,
  ServiceUnavailableException,
  StreamableFile,
  UnauthorizedException,
  UseGuards,
  UseInterceptors,
} from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import type { NestExpressApplication } from "@nestjs/platform-express";
import { FastifyAdapter, type NestFastifyApplication, RouteConfig } from "@nestjs/platform-fastify";
import cors from "cors";
import type { Request, Response } from "express";
import type { FastifyReply } from "fastify";
import { throwError, timeout } from "rxjs";
import { idempotency as middleware } from "../src/express.js";
import { idempotency as plugin } from "../src/fastify.js";
import type { IdempotencyHandle } from "../src/http/options.js";
import { ClaimlockModule, IdempotencyClaim, Idempotent, type NestRequest } from "../src/nest.js";
import { announce, CORS, MAX_BODY, MOVED, OrderService, port, TIMEOUT } from "./orders.js";

const orders = new OrderService();
const { orders: byDefault, others } = orders.options<NestRequest>();
const isOnFastify = process.argv.includes("--fastify");
type Reply = Response | FastifyReply;

const authenticated: CanActivate = {
  canActivate(context) {
    if (!context.switchToHttp().getRequest<NestRequest>().headers["x-user"]) {
      throw new UnauthorizedException();
    }
    return true;
  },
};

/** A guard would run before the claim. On the controller, this would keep `timed` from storing a late result. */
const limiter: NestInterceptor = {
  intercept(context, next) {
    const status = context.switchToHttp().getRequest<NestRequest>().headers["x-limit"];
    return status ? throwError(() => new HttpException("limited", Number(status))) : next.handle();
  },
};

const timeLimit: NestInterceptor = {
  intercept: (_context, next) =>
    next.handle().pipe(timeout({ first: TIMEOUT, with: () => throwError(() => new ServiceUnavailableException()) })),
};

@Controller()
class Unprotected {
  @Get("live")
  @HttpCode(204)
  live(): void {}

  @Get("runs")
  runs(): Record<string, number> {
    return orders.runs();
  }

  @Get("hooks")
  hooks(): Record<string, number> {
    return orders.hooks();
  }

  @Post("gates/:name")
  @HttpCode(204)
  gate(@Param("name") name: string): void {
    orders.open(name);
  }

  @Get("flags/:name")
  flag(@Param("name") name: string): string {
    if (!orders.hasFlag(name)) {
      throw new NotFoundException();
    }
    return name;
  }
}

@Controller("orders")
@Idempotent()
class Orders {
  readonly #service: OrderService;

  constructor(@Inject(OrderService) service: OrderService) {
    this.#service = service;
  }

  @Post(["", "cors"])
  @UseInterceptors(limiter)
  order(
    @Req() request: Request,
    @IdempotencyClaim() claim: IdempotencyHandle | undefined,
    @Res({ passthrough: true }) reply: Reply,
  ) {
    return this.#order(request, claim, reply);
  }

  @Post("optional")
  @Idempotent(others.optional)
  optional(
    @Req() request: Request,
    @IdempotencyClaim() claim: IdempotencyHandle | undefined,
    @Res({ passthrough: true }) reply: Reply,
  ) {
    return this.#order(request, claim, reply);
  }

  @Post("waiting")
  @Idempotent(others.waiting)
  waiting(
    @Req() request: Request,
    @IdempotencyClaim() claim: IdempotencyHandle | undefined,
    @Res({ passthrough: true }) reply: Reply,
  ) {
    return this.#order(request, claim, reply);
  }

  @Post("uncertain")
  @UseInterceptors(limiter)
  @Idempotent(others.uncertain)
  uncertain(
    @Req() request: Request,
    @IdempotencyClaim() claim: IdempotencyHandle | undefined,
    @Res({ passthrough: true }) reply: Reply,
  ) {
    return this.#order(request, claim, reply);
  }

  @Post("open")
  @Idempotent(others.open)
  open(
    @Req() request: Request,
    @IdempotencyClaim() claim: IdempotencyHandle | undefined,
    @Res({ passthrough: true }) reply: Reply,
  ) {
    return this.#order(request, claim, reply);
  }

  @Post("reference")
  @Idempotent(others.reference)
  reference(
    @Req() request: Request,
    @IdempotencyClaim() claim: IdempotencyHandle | undefined,
    @Res({ passthrough: true }) reply: Reply,
  ) {
    return this.#order(request, claim, reply);
  }

  @Post("keep-errors")
  @Idempotent(others["keep-errors"])
  keepErrors(
    @Req() request: Request,
    @IdempotencyClaim() claim: IdempotencyHandle | undefined,
    @Res({ passthrough: true }) reply: Reply,
  ) {
    return this.#order(request, claim, reply);
  }

  @Post("drop-4xx")
  @Idempotent(others["drop-4xx"])
  drop4xx(
    @Req() request: Request,
    @IdempotencyClaim() claim: IdempotencyHandle | undefined,
    @Res({ passthrough: true }) reply: Reply,
  ) {
    return this.#order(request, claim, reply);
  }

  @Post("brief")
  @Idempotent(others.brief)
  brief(
    @Req() request: Request,
    @IdempotencyClaim() claim: IdempotencyHandle | undefined,
    @Res({ passthrough: true }) reply: Reply,
  ) {
    return this.#order(request, claim, reply);
  }

  @Post("shaped")
  @Idempotent(others.shaped)
  shaped(
    @Req() request: Request,
    @IdempotencyClaim() claim: IdempotencyHandle | undefined,
    @Res({ passthrough: true }) reply: Reply,
  ) {
    return this.#order(request, claim, reply);
  }

  @Post("private")
  @UseGuards(authenticated)
  @Idempotent(others.private)
  private(
    @Req() request: Request,
    @IdempotencyClaim() claim: IdempotencyHandle | undefined,
    @Res({ passthrough: true }) reply: Reply,
  ) {
    return this.#order(request, claim, reply);
  }

  @Post("nested")
  @RouteConfig({ idempotency: true })
  @Idempotent(others.nested)
  nested(
    @Req() request: Request,
    @IdempotencyClaim() claim: IdempotencyHandle | undefined,
    @Res({ passthrough: true }) reply: Reply,
  ) {
    return this.#order(request, claim, reply);
  }

  @Post("timed")
  @UseInterceptors(timeLimit)
  timed(
    @Req() request: Request,
    @IdempotencyClaim() claim: IdempotencyHandle | undefined,
    @Res({ passthrough: true }) reply: Reply,
  ) {
    // A late stream is not captured.
    return this.#order(request, claim, reply).then((file) => file && text(file.getStream()));
  }

  @Patch("patch")
  patch(
    @Req() request: Request,
    @IdempotencyClaim() claim: IdempotencyHandle | undefined,
    @Res({ passthrough: true }) reply: Reply,
  ) {
    return this.#order(request, claim, reply);
  }

  @All("marked")
  @Idempotent()
  marked(
    @Req() request: Request,
    @IdempotencyClaim() claim: IdempotencyHandle | undefined,
    @Res({ passthrough: true }) reply: Reply,
  ) {
    return this.#order(request, claim, reply);
  }

  @All("any")
  any(
    @Req() request: Request,
    @IdempotencyClaim() claim: IdempotencyHandle | undefined,
    @Res({ passthrough: true }) reply: Reply,
  ) {
    return this.#order(request, claim, reply);
  }

  @Head(":order")
  head(@Param("order") order: string, @Res({ passthrough: true }) reply: Reply) {
    return this.read(order, reply);
  }

  @Get(":order")
  read(@Param("order") order: string, @Res({ passthrough: true }) reply: Reply) {
    const read = this.#service.read(Number(order));
    reply.header("X-Reads", String(read.reads));
    return read;
  }

  async #order(
    request: Request,
    handle: IdempotencyHandle | undefined,
    reply: Reply,
  ): Promise<StreamableFile | undefined> {
    const { headers, body } = request;
    const raw = "raw" in request ? (request.raw as Request) : request;
    const response = await this.#service.order({ rawHeaders: raw.rawHeaders, headers, body, handle });
    const { background } = response;
    if (background !== undefined) {
      ("raw" in reply ? reply.raw : reply).once("finish", () => void background());
    }
    reply.status(response.status);
    for (const [name, value] of Object.entries(response.headers)) {
      reply.header(name, value);
    }
    if (response.body === undefined) {
      return undefined;
    }
    if (typeof response.body === "string" || response.body instanceof Buffer) {
      return new StreamableFile(Buffer.from(response.body), { type: response.headers["Content-Type"] as string });
    }
    const stream = Readable.from(response.body, { objectMode: false });
    return new StreamableFile(stream, { type: response.headers["Content-Type"] as string });
  }
}

@Module({
  imports: [ClaimlockModule.forRoot({ idempotency: byDefault })],
  controllers: [Unprotected, Orders],
  providers: [{ provide: OrderService, useValue: orders }],
})
class App {}

function redirect(req: Request, res: Response, next: () => void): unknown {
  const status = MOVED[req.originalUrl];
  return status ? res.writeHead(status, { Location: "/orders" }).end() : next();
}

const options = { logger: ["error", "warn"] as ("error" | "warn")[], rawBody: true };
if (isOnFastify) {
  const app = await NestFactory.create<NestFastifyApplication>(App, new FastifyAdapter(), options);
  app.useBodyParser(/^application\/(.+\+)?json/, { bodyLimit: MAX_BODY }, (_request, bytes, done) => {
    done(null, bytes.length === 0 ? undefined : JSON.parse(bytes.toString()));
  });
  app.getHttpAdapter().getInstance().removeContentTypeParser("text/plain");
  await app.register(plugin as never, { ...byDefault, global: false });
  app.use(redirect).use("/orders/cors", cors(CORS));
  app.useBodyParser("*", { bodyLimit: MAX_BODY });
  await app.listen(port(), "127.0.0.1");
  announce(app.getHttpServer());
} else {
  const app = await NestFactory.create<NestExpressApplication>(App, options);
  app.use("/orders/nested", middleware(byDefault));
  app.use(redirect).use("/orders/cors", cors(CORS));
  app.useBodyParser("json", { limit: MAX_BODY, type: ["application/json", "application/*+json"] });
  app.useBodyParser("raw", { limit: MAX_BODY, type: () => true });
  await app.listen(port(), "127.0.0.1");
  announce(app.getHttpServer());
}
