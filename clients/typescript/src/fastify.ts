/**
 * Plugin for Fastify 5: requests with an idempotency key are done once.
 *
 * @packageDocumentation
 */
import { Readable } from "node:stream";
import type {
  FastifyInstance,
  FastifyPluginCallback,
  FastifyReply,
  FastifyRequest,
  preHandlerAsyncHookHandler,
  preParsingAsyncHookHandler,
  RouteHandlerMethod,
} from "fastify";
import { BodyCut, BodyTooLarge, peek } from "./http/body.js";
import { forEachRoute, onRequestOutside, type Route } from "./http/fastify-routes.js";
import type { Content } from "./http/fingerprint.js";
import { Guard } from "./http/guard.js";
import { type HeaderLine, lines } from "./http/headers.js";
import { valuesOf } from "./http/key.js";
import { answer, callHandler, handlerFailed, protect } from "./http/node-exchange.js";
import {
  type IdempotencyHandle,
  type IdempotencyOptions,
  type IdempotencyOverrides,
  overridden,
  readMethods,
  readOptions,
} from "./http/options.js";
import type { StoredResponse } from "./types.js";

export { BadOptions } from "./http/options.js";
export type * from "./http/public.js";

declare module "fastify" {
  interface FastifyRequest {
    /** The claim under which the handler works; undefined where the request is not protected. */
    idempotency: IdempotencyHandle | undefined;
  }
  interface FastifyContextConfig {
    /** Options of this route, over those of the plugin; true for those of the plugin; false for no protection. */
    idempotency?: IdempotencyOverrides<FastifyRequest> | boolean;
  }
}

/** The options of the plugin: those of all its routes. */
export type IdempotencyPluginOptions = IdempotencyOverrides<FastifyRequest> & {
  /** Whether all routes are protected, or only those that say so in their `config`. True unless set. */
  global?: boolean | undefined;
};

/** What stands for the body, read before Fastify's parser. */
const contents = new WeakMap<FastifyRequest, Content>();

const plugin: FastifyPluginCallback<IdempotencyPluginOptions> = (fastify, { global = true, ...defaults }, done) => {
  try {
    // Routes may supply the scope and the policy. Any other mistake stops the application from starting.
    readOptions(overridden({ shared: true, onLeaseOver: "takeOver" }, { ...defaults, shared: undefined }));
  } catch (error) {
    return done(error as Error);
  }
  if (!fastify.hasRequestDecorator("idempotency")) {
    fastify.decorateRequest("idempotency", undefined);
  }
  forEachRoute(fastify, (route, followsPlugin) => {
    const chosen = route.config?.idempotency ?? (global && followsPlugin);
    if (chosen !== false) {
      protectRoute(route, overridden(defaults, typeof chosen === "object" ? chosen : {}));
    }
  });
  onRequestOutside(fastify, ({ method, routeOptions: { config, url } }) => {
    const chosen = config.idempotency;
    const methods = (typeof chosen === "object" && chosen?.methods) || defaults.methods;
    if (chosen && readMethods(methods).has(method)) {
      throw new Error(
        `${method} ${url} sets config.idempotency outside the plugin's encapsulation context: register the plugin on a parent of this route, or wrap the plugin that registers it in fastify-plugin`,
      );
    }
  });
  fastify.addHook("onError", async (request, _reply, error) => handlerFailed(request.raw, error));
  done();
};

/** Protects the routes in its scope that are declared after the `register` call, and earlier ones that set `config.idempotency`. */
export const idempotency: FastifyPluginCallback<IdempotencyPluginOptions> = Object.assign(plugin, {
  // What fastify-plugin would set: the hooks are for the routes beside the plugin, not for those inside of it.
  [Symbol.for("skip-override")]: true,
  [Symbol.for("fastify.display-name")]: "@claimlock/client",
  [Symbol.for("plugin-meta")]: { name: "@claimlock/client", fastify: "5.x" },
});

export default idempotency;

function protectRoute(route: Route, options: IdempotencyOptions<FastifyRequest>): void {
  const guard = new Guard<FastifyRequest>(readOptions(options));
  if (route.method !== undefined && !listed(route.method).some((method) => guard.covers(method.toUpperCase()))) {
    return;
  }
  // The last of the route's own hooks: whatever finds out whose request it is comes before.
  route.preParsing = [...listed(route.preParsing), readingAhead(guard)];
  route.preHandler = [...listed(route.preHandler), protecting(guard)];
  route.handler = watched(route.handler);
}

function readingAhead(guard: Guard<FastifyRequest>): preParsingAsyncHookHandler {
  return async (request, reply, payload) => {
    const { header, fingerprint, maxBody } = guard.options;
    const isCovered = guard.covers(request.method) && valuesOf(request.raw.rawHeaders, header).length > 0;
    if (isCovered && fingerprint === undefined) {
      try {
        const content = await peek(payload, request.headers["content-type"], maxBody);
        contents.set(request, content);
        if ((content.jsonBody ?? content.body)?.length === 0) {
          // Nothing can be put back into a stream that was empty: it may have told its end before anybody comes to read it.
          return Readable.from([], { objectMode: false });
        }
      } catch (error) {
        if (error instanceof BodyTooLarge) {
          send(reply, await guard.render(guard.tooLarge(), request));
        } else if (error instanceof BodyCut) {
          reply.hijack();
        } else {
          throw error;
        }
      }
    }
    return payload;
  };
}

function protecting(guard: Guard<FastifyRequest>): preHandlerAsyncHookHandler {
  return async (request, reply) => {
    const { raw: req } = request;
    const content = contents.get(request);
    const target = request.originalUrl;
    const protection = await protect(guard, {
      request,
      req,
      res: reply.raw,
      target,
      content,
      baseline: linesSet(reply),
    });
    switch (protection.is) {
      case "claimed":
        request.idempotency = protection.handle;
        break;
      case "answered":
        send(reply, protection.response);
        break;
      case "gone":
        reply.hijack();
        break;
    }
  };
}

/** A handler whose errors are heard of before any error handler makes a response of them. */
function watched(handler: RouteHandlerMethod): RouteHandlerMethod {
  return function (this: FastifyInstance, request, reply) {
    const failed = (error: unknown): never => {
      handlerFailed(request.raw, error);
      throw error;
    };
    try {
      const result = callHandler(request.raw, () => handler.call(this, request, reply));
      // A reply can be waited for, too; but to send an error by it is not to throw one, and onError tells of it.
      return result !== reply && isPromise(result) ? result.then((value) => value, failed) : result;
    } catch (error) {
      return failed(error);
    }
  };
}

/** Sends a response past Fastify's serialization and onSend hooks: they have had their turn when it was stored. */
function send(reply: FastifyReply, response: StoredResponse): void {
  const headers = linesSet(reply);
  reply.hijack();
  for (const [name, value] of headers) {
    reply.raw.appendHeader(name, value);
  }
  answer(reply.raw, response);
}

function linesSet(reply: FastifyReply): HeaderLine[] {
  return Object.entries(reply.getHeaders()).flatMap(([name, value]) => lines(name, value));
}

function listed<T>(hooks: T | T[] | null | undefined): T[] {
  return hooks == null ? [] : Array.isArray(hooks) ? hooks : [hooks];
}

function isPromise(value: unknown): value is Promise<unknown> {
  return typeof (value as Promise<unknown> | undefined)?.then === "function";
}
