import "reflect-metadata";
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import type { Socket } from "node:net";
import { describe, type TestContext, test } from "node:test";
import {
  BadRequestException,
  Body,
  type CallHandler,
  type CanActivate,
  Catch,
  Controller,
  type ExceptionFilter,
  type ExecutionContext,
  Get,
  Header,
  HttpCode,
  HttpException,
  Inject,
  Injectable,
  Ip,
  Module,
  type NestInterceptor,
  Param,
  ParseIntPipe,
  Post,
  Redirect,
  Res,
  type Type,
  UseGuards,
  UseInterceptors,
} from "@nestjs/common";
import { type AbstractHttpAdapter, NestFactory } from "@nestjs/core";
import { ExpressAdapter } from "@nestjs/platform-express";
import { FastifyAdapter } from "@nestjs/platform-fastify";
import { from, map } from "rxjs";
import { type FixedLock, type HeldLock, NoEffect } from "../../src/index.js";
import {
  BadOptions,
  ClaimlockLocks,
  ClaimlockModule,
  type ClaimlockModuleOptions,
  currentLock,
  IdempotencyClaim,
  type IdempotencyHandle,
  Idempotent,
  Locked,
  type NestRequest,
} from "../../src/nest.js";
import { eventually, gate, kindOf, senderTo, world } from "./support.js";

const here = world();
const platforms: Record<string, () => AbstractHttpAdapter> = {
  Express: () => new ExpressAdapter(),
  Fastify: () => new FastifyAdapter(),
};

/** Serves controllers on a platform until the test ends. */
async function serve(
  t: TestContext,
  adapter: AbstractHttpAdapter,
  controllers: Type[],
  more: {
    options?: ClaimlockModuleOptions;
    providers?: Type[];
    filters?: ExceptionFilter[];
    interceptors?: NestInterceptor[];
  } = {},
) {
  @Module({
    imports: [
      ClaimlockModule.forRoot({
        client: here.client,
        idempotency: { shared: true, onLeaseOver: "takeOver" },
        ...more.options,
      }),
    ],
    controllers,
    providers: more.providers ?? [],
  })
  class App {}
  const app = await NestFactory.create(App, adapter, { logger: false, abortOnError: false });
  app.useGlobalFilters(...(more.filters ?? []));
  app.useGlobalInterceptors(...(more.interceptors ?? []));
  await app.listen(0, "127.0.0.1");
  t.after(() => {
    app.getHttpServer().closeAllConnections?.();
    return app.close();
  });
  return { app, post: senderTo(app.getHttpServer()) };
}

for (const [platform, adapter] of Object.entries(platforms)) {
  describe(`on ${platform}`, () => {
    test("replays status, headers and body", async (t) => {
      @Controller()
      class Orders {
        runs = 0;

        @Post()
        @HttpCode(202)
        @Header("X-Fixed", "1")
        @Idempotent()
        order(
          @Body() body: unknown,
          @IdempotencyClaim() claim: IdempotencyHandle,
          @Res({ passthrough: true }) reply: { header(n: string, v: string): void },
        ) {
          this.runs += 1;
          reply.header("X-Run", String(this.runs));
          return { body, attempt: claim.attempt };
        }

        @Post("not")
        not(@IdempotencyClaim() claim: IdempotencyHandle | undefined) {
          return { isProtected: claim !== undefined };
        }
      }
      const { post } = await serve(t, adapter(), [Orders]);
      const headers = { "Content-Type": "application/json" };
      const first = await post({ headers, body: '{"b":1,"a":2}' });
      const second = await post({ headers, body: '{"a":2,"b":1}' });
      const third = await post({ headers, body: '{"a":3}' });
      const none = await post({ key: undefined });
      const other = await post({ path: "/not", key: undefined });
      assert.deepEqual([first.status, first.headers["x-fixed"], first.headers["x-run"]], [202, "1", "1"]);
      assert.deepEqual(JSON.parse(first.text), { body: { a: 2, b: 1 }, attempt: 1 });
      assert.deepEqual([second.status, second.isReplay, second.text], [202, true, first.text]);
      assert.equal(second.headers["content-type"], first.headers["content-type"]);
      assert.equal(second.headers["x-run"], "1");
      assert.deepEqual([kindOf(third), third.status], ["mismatch", 422]);
      assert.equal(kindOf(none), "key-missing");
      assert.deepEqual([other.status, JSON.parse(other.text)], [201, { isProtected: false }]);
    });

    test("replays are not transformed twice", async (t) => {
      class Envelope implements NestInterceptor {
        intercept(_context: ExecutionContext, next: CallHandler) {
          return next.handle().pipe(map((data) => ({ data })));
        }
      }
      @Controller()
      @Idempotent()
      class Orders {
        @Post()
        @UseInterceptors(Envelope)
        order() {
          return { order: 1 };
        }
      }
      for (const interceptors of [[], [new Envelope()]]) {
        const { post } = await serve(t, adapter(), [Orders], { interceptors });
        const first = await post();
        const second = await post();
        const data = { data: { order: 1 } };
        assert.deepEqual(JSON.parse(first.text), interceptors.length === 0 ? data : { data });
        assert.deepEqual([second.isReplay, second.text], [true, first.text]);
      }
    });

    test("replays manual responses and redirects", async (t) => {
      type Raw = { statusCode: number; setHeader(n: string, v: string): void; end(text: string): void };
      @Controller()
      @Idempotent()
      class Orders {
        @Post("self")
        self(@Res() reply: Raw & { raw?: Raw; hijack?(): void }) {
          reply.hijack?.();
          const res = reply.raw ?? reply;
          res.statusCode = 202;
          res.setHeader("X-Self", "1");
          res.end("by myself");
        }

        @Post("away")
        @Redirect("/elsewhere", 303)
        away() {}
      }
      const { post } = await serve(t, adapter(), [Orders]);
      for (const [path, status, header] of [
        ["/self", 202, "x-self"],
        ["/away", 303, "location"],
      ] as const) {
        const key = randomUUID();
        const first = await post({ path, key });
        const second = await post({ path, key });
        assert.deepEqual([first.status, second.status, second.isReplay], [status, status, true], path);
        assert.equal(second.headers[header], first.headers[header]);
        assert.equal(second.text, first.text);
      }
    });

    test("stores only HttpExceptions below 500", async (t) => {
      @Catch(HttpException)
      class Filter implements ExceptionFilter {
        catch(error: HttpException, host: { switchToHttp(): { getResponse(): never } }) {
          const reply = host.switchToHttp().getResponse() as { status(n: number): { send(body: unknown): void } };
          reply.status(error.getStatus()).send({ filtered: error.message });
        }
      }
      @Controller()
      @Idempotent({ storedStatuses: () => true })
      class Orders {
        runs = 0;

        @Post(":status")
        order(@Param("status", ParseIntPipe) status: number) {
          this.runs += 1;
          throw status === 500 ? new Error("oh") : new HttpException(`run ${this.runs}`, status);
        }
      }
      const { post } = await serve(t, adapter(), [Orders], { filters: [new Filter()] });
      const outcomes: unknown[] = [];
      for (const path of ["/402", "/503", "/500", "/no-number"]) {
        const key = randomUUID();
        const first = await post({ path, key });
        const second = await post({ path, key });
        outcomes.push([first.status, second.status, second.isReplay]);
      }
      assert.deepEqual(outcomes, [
        [402, 402, true],
        [503, 503, false],
        [500, 500, false],
        [400, 400, true],
      ]);
    });

    test("NoEffect overrides markUncertain", async (t) => {
      @Controller()
      class Orders {
        runs = 0;

        @Post()
        @Idempotent({ onLeaseOver: "markUncertain" })
        order() {
          this.runs += 1;
          if (this.runs === 1) {
            throw new NoEffect("nothing was done");
          }
          return { done: true };
        }
      }
      const { post } = await serve(t, adapter(), [Orders]);
      const statuses = [(await post()).status, (await post()).status];
      assert.deepEqual(statuses, [500, 201]);
    });

    test("guards run before scope and claim", async (t) => {
      @Injectable()
      class Users implements CanActivate {
        canActivate(context: ExecutionContext) {
          const request = context.switchToHttp().getRequest();
          request.user = request.headers["x-user"];
          return request.user !== undefined;
        }
      }
      @Controller()
      @UseGuards(Users)
      class Orders {
        @Post()
        @Idempotent({ scope: (request: NestRequest) => String(request.user) })
        order() {
          return { done: true };
        }
      }
      const { post } = await serve(t, adapter(), [Orders]);
      const answers: unknown[] = [];
      for (const user of ["anna", "bert", "anna", undefined]) {
        const { status, isReplay } = await post({ headers: user === undefined ? {} : { "X-User": user } });
        answers.push([status, isReplay]);
      }
      assert.deepEqual(answers, [
        [201, false],
        [201, false],
        [201, true],
        [403, false],
      ]);
    });

    test("stores an Observable after disconnect", async (t) => {
      const [started, closed] = [gate(), gate()];
      @Controller()
      class Orders {
        @Post()
        @Idempotent({ wait: 5_000 })
        order(@Ip() ip: string) {
          started.open();
          return from(closed.opened.then(() => ip));
        }
      }
      const { post } = await serve(t, adapter(), [Orders]);
      post.server.once("connection", (socket: Socket) => socket.once("close", closed.open));
      const first = post.begin();
      await started.opened;
      first.destroy();
      const retry = await post();
      assert.deepEqual([retry.text, retry.isReplay], ["127.0.0.1", true]);
    });

    test("GET handlers are unprotected", async (t) => {
      @Controller()
      @Idempotent()
      class Orders {
        @Get()
        read() {
          return { read: true };
        }
      }
      const { post } = await serve(t, adapter(), [Orders]);
      const answer = await post({ method: "GET", key: undefined });
      assert.deepEqual([answer.status, answer.text], [200, '{"read":true}']);
    });

    test("a busy @Locked() sends Retry-After", async (t) => {
      const goOn = gate();
      const seen: unknown[] = [];
      @Controller()
      class Orders {
        @Locked(`order-${platform}-{0}`)
        @Post(":id")
        @Idempotent({ onLeaseOver: "markUncertain" })
        async order(@Param("id") id: string, lock?: HeldLock) {
          seen.push([id, lock?.resource, currentLock() === lock]);
          await goOn.opened;
          return { id };
        }
      }
      const { post } = await serve(t, adapter(), [Orders]);
      const first = post({ path: "/7", key: randomUUID() });
      await eventually("it runs", () => seen.length === 1);
      const second = await post({ path: "/7" });
      assert.deepEqual([second.status, kindOf(second)], [409, "lock-held"]);
      assert.match(String(second.headers["retry-after"]), /^[1-9]\d*$/);
      goOn.open();
      assert.equal((await first).status, 201);
      // The handler never ran, so the claim is not uncertain.
      assert.equal((await post({ path: "/7" })).status, 201);
      assert.deepEqual(seen[0], ["7", `order-${platform}-7`, true]);
    });
  });
}

describe("@Locked()", () => {
  async function locked<T extends Type>(t: TestContext, provider: T) {
    const { app } = await serve(t, new ExpressAdapter(), [], { providers: [provider] });
    return { service: app.get(provider) as InstanceType<T>, app };
  }

  test("injects and releases the lock", async (t) => {
    @Injectable()
    class Stock {
      @Locked((item: string, _count: number) => `stock-${item}`, { lease: 5_000 })
      async take(item: string, count: number, lock?: HeldLock): Promise<unknown[]> {
        return [item, count, lock?.resource, typeof lock?.fencingToken];
      }

      @Locked("stock-{item}-{1.bin}")
      async move(_order: { item: string }, _to: { bin: number }): Promise<string | undefined> {
        return currentLock()?.resource;
      }

      @Locked("stock-{0.missing}")
      async nothing(_order: object): Promise<void> {}
    }
    const { service, app } = await locked(t, Stock);
    assert.deepEqual(await service.take("tea", 3), ["tea", 3, "stock-tea", "bigint"]);
    assert.equal(await service.move({ item: "tea" }, { bin: 4 }), "stock-tea-4");
    await assert.rejects(service.nothing({}), /\{0\.missing\}/);
    const free = await app.get(ClaimlockLocks).tryLock("stock-tea");
    assert.notEqual(free, undefined);
    await free?.release();
    assert.equal(currentLock(), undefined);
  });

  test("takes a fixed lease", async (t) => {
    @Injectable()
    class Stock {
      @Locked("fixed", { lease: 1000, renew: false })
      async count(lock?: FixedLock): Promise<void> {
        assert(((await lock?.renew(2000)) ?? 0) > 1000);
        await new Promise(() => {});
      }
    }
    const { service } = await locked(t, Stock);
    await assert.rejects(service.count(), { reason: "NOT_RENEWED" });
  });

  test("runs one call at a time", async (t) => {
    @Injectable()
    class Stock {
      running = 0;
      most = 0;

      @Locked(`busy-${randomUUID()}`, { wait: 20_000 })
      async take(): Promise<void> {
        this.running += 1;
        this.most = Math.max(this.most, this.running);
        await new Promise((resolve) => setTimeout(resolve, 20));
        this.running -= 1;
      }
    }
    const { service } = await locked(t, Stock);
    await Promise.all([service.take(), service.take(), service.take()]);
    assert.equal(service.most, 1);
  });

  test("rethrows and releases", async (t) => {
    @Injectable()
    class Stock {
      @Locked("thrown")
      async take(): Promise<void> {
        throw new BadRequestException("no such item");
      }
    }
    const { service } = await locked(t, Stock);
    await assert.rejects(service.take(), BadRequestException);
    await assert.rejects(service.take(), BadRequestException);
  });

  test("reports a missing module", async () => {
    class Stock {
      @Locked("anything")
      async take(): Promise<void> {}
    }
    await assert.rejects(new Stock().take(), /ClaimlockModule/);
  });
});

describe("ClaimlockModule", () => {
  test("rejects invalid options at start", async (t) => {
    @Controller()
    class Orders {
      @Post()
      @Idempotent()
      order() {}
    }
    await assert.rejects(
      serve(t, new ExpressAdapter(), [Orders], { options: { client: here.client, idempotency: { shared: true } } }),
      BadOptions,
    );
  });

  test("accepts an options factory", async () => {
    @Injectable()
    class Shop {
      readonly client = here.client;
    }
    @Module({ providers: [Shop], exports: [Shop] })
    class Shops {}
    @Controller()
    class Orders {
      constructor(@Inject(ClaimlockLocks) readonly locks: ClaimlockLocks) {}

      @Post()
      @Idempotent()
      order() {
        return this.locks.withLock(`async-${randomUUID()}`, {}, (lock) => ({ same: currentLock() === lock }));
      }
    }
    @Module({
      imports: [
        ClaimlockModule.forRootAsync({
          imports: [Shops],
          inject: [Shop],
          useFactory: async (shop: Shop) => ({
            client: shop.client,
            idempotency: { shared: true, onLeaseOver: "takeOver" },
          }),
        }),
      ],
      controllers: [Orders],
    })
    class App {}
    const app = await NestFactory.create(App, new ExpressAdapter(), { logger: false });
    await app.listen(0, "127.0.0.1");
    const answer = await senderTo(app.getHttpServer())();
    await app.close();
    assert.deepEqual([answer.status, answer.text], [201, '{"same":true}']);
  });

  test("closes its own client at shutdown", async () => {
    @Module({ imports: [ClaimlockModule.forRoot({ settings: { endpoint: here.service.endpoint } })] })
    class App {}
    const app = await NestFactory.create(App, new ExpressAdapter(), { logger: false });
    await app.init();
    const locks = app.get(ClaimlockLocks);
    await (await locks.tryLock("closing"))?.release();
    await app.close();
    await assert.rejects(locks.tryLock("closing"), { reason: "CLOSED" });
  });
});
