import type { RequestListener } from "node:http";
import { createRequire } from "node:module";
import { getRequestListener } from "@hono/node-server";
import { Controller, Module, Post, type Type } from "@nestjs/common";
import { type AbstractHttpAdapter, NestFactory } from "@nestjs/core";
import { ExpressAdapter } from "@nestjs/platform-express";
import { FastifyAdapter } from "@nestjs/platform-fastify";
import express from "express";
import Fastify, { type FastifyInstance } from "fastify";
import { Hono } from "hono";
import { type IdempotencyHandle, type IdempotencyOptions, idempotency, idempotencyErrors } from "../../src/express.js";
import { idempotency as plugin } from "../../src/fastify.js";
import { honoIdempotency, idempotencyClaim, withIdempotency } from "../../src/fetch.js";
import { ClaimlockModule, IdempotencyClaim, Idempotent } from "../../src/nest.js";

export const express4: typeof express = createRequire(import.meta.url)("express4");

export type Options = IdempotencyOptions<unknown>;
export type Handler = (claim: IdempotencyHandle | undefined) => Promise<Response>;
/** Serves `POST /` behind one or two layers of middleware. */
type Adapter = (handler: Handler, inner: Options, outer?: Options) => Promise<RequestListener>;

export async function fastifyListener(app: FastifyInstance): Promise<RequestListener> {
  await app.ready();
  return app.routing;
}

export async function nestListener(module: Type, platform: AbstractHttpAdapter): Promise<RequestListener> {
  const app = await NestFactory.create(module, platform, { logger: false, abortOnError: false });
  await app.init();
  return platform instanceof FastifyAdapter ? fastifyListener(platform.getInstance()) : platform.getInstance();
}

export function nestModule(controller: Type): Type {
  @Module({ imports: [ClaimlockModule.forRoot()], controllers: [controller] })
  class App {}
  return App;
}

function nestApp(handler: Handler, options: Options): Type {
  @Controller()
  class Orders {
    @Post()
    @Idempotent(options)
    order(@IdempotencyClaim() claim: IdempotencyHandle | undefined) {
      return handler(claim);
    }
  }
  return nestModule(Orders);
}

function onExpress(create: typeof express): Adapter {
  return async (handler, inner, outer) =>
    create()
      .set("env", "test")
      .post("/", ...(outer ? [idempotency(outer)] : []), idempotency(inner), (req, res, next) => {
        handler(req.idempotency).then(async (response) => {
          res.writeHead(response.status, [...response.headers]).end(Buffer.from(await response.arrayBuffer()));
        }, next);
      })
      .use(idempotencyErrors());
}

export const adapters: Record<string, Adapter> = {
  "Express 5": onExpress(express),
  "Express 4": onExpress(express4),
  Fastify: (handler, inner, outer) => {
    const app = Fastify();
    for (const options of outer ? [outer, inner] : [inner]) {
      app.register(plugin, options);
    }
    return fastifyListener(app.post("/", (request) => handler(request.idempotency)));
  },
  "NestJS on Express": (handler, inner, outer) =>
    nestListener(nestApp(handler, inner), new ExpressAdapter(outer && express().use(idempotency(outer)))),
  "NestJS on Fastify": (handler, inner, outer) => {
    const platform = new FastifyAdapter();
    if (outer) {
      platform.getInstance<FastifyInstance>().register(plugin, outer);
    }
    return nestListener(nestApp(handler, inner), platform);
  },
  Hono: async (handler, inner, outer) => {
    const app = new Hono().onError((_error, c) => c.body(null, 500));
    for (const options of outer ? [outer, inner] : [inner]) {
      app.use(honoIdempotency(options));
    }
    return getRequestListener(app.post("/", (c) => handler(idempotencyClaim(c))).fetch);
  },
  fetch: async (handler, inner, outer) => {
    const route = withIdempotency<Request>((request) => handler(idempotencyClaim(request)), inner);
    return getRequestListener(outer ? withIdempotency(route, outer) : route);
  },
};
