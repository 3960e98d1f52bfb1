/**
 * Idempotency plugin for Fastify 5.
 *
 * @packageDocumentation
 */
import { Readable } from "node:stream";
import type {
  FastifyInstance,
  FastifyPluginCallback,
  FastifyRequest,
  preHandlerAsyncHookHandler,
  preParsingAsyncHookHandler,
  RouteHandlerMethod,
} from "fastify";
import { BodyAborted, BodyTooLarge, peek } from "./http/body.js";
import {
  CLIENT_GONE,
  replyHeaders,
  replyTimedOut,
  sendIfDisconnected,
  sendReply,
  watchAwait,
  watchHandlerTimeout,
  watchSend,
} from "./http/fastify-reply.js";
import { protectRoutes, type Route } from "./http/fastify-routes.js";
import type { Content } from "./http/fingerprint.js";
import { Guard } from "./http/guard.js";
import { isVariadic } from "./http/handler-source.js";
import { requestHeader } from "./http/key.js";
import { callHandler, executionOf, handlerFailed, protect } from "./http/node-exchange.js";
import {
  type IdempotencyHandle,
  type IdempotencyOptions,
  type IdempotencyOverrides,
  mergeOptions,
  readOptions,
  routeOptions,
} from "./http/options.js";

export { BadOptions } from "./http/options.js";
export type * from "./http/public.js";

declare module "fastify" {
  interface FastifyRequest {
    /** The request's claim, or undefined if the request is not protected. */
    idempotency: IdempotencyHandle | undefined;
  }
  interface FastifyContextConfig {
    /** Overrides for this route, true to use the plugin's options, or false to disable protection. */
    idempotency?: IdempotencyOverrides<FastifyRequest> | boolean;
  }
}

/** Plugin options, which are the defaults for its routes. */
export type IdempotencyPluginOptions = IdempotencyOverrides<FastifyRequest> & {
  /** Protect all routes. If false, routes opt in with `config.idempotency`. Default: true. */
  global?: boolean | undefined;
};

/** Each request's content, read before Fastify parses the body. */
const contents = new WeakMap<FastifyRequest, Content>();

/** Another registration of the plugin may wrap a handler again. */
const wrappers = new WeakSet<RouteHandlerMethod>();

const plugin: FastifyPluginCallback<IdempotencyPluginOptions> = (fastify, { global = true, ...defaults }, done) => {
  const optionsOf = ({ config: { idempotency: mark } = {} }: Route) =>
    mark
      ? routeOptions<FastifyRequest>(defaults, mark === true ? {} : mark)
      : mergeOptions<FastifyRequest>(defaults, {});
  // Routes may supply the scope and the policy.
  const readPartial = (options: object) =>
    readOptions(mergeOptions({ shared: true, onLeaseOver: "takeOver" }, { ...options, shared: undefined }));
  try {
    readPartial(defaults);
    protectRoutes(fastify, {
      isGlobal: global,
      covers: (route, method) => readPartial(optionsOf(route)).covers(method),
      protect: (route, methods) => protectRoute(route, methods, optionsOf(route)),
    });
  } catch (error) {
    return done(error as Error);
  }
  if (!fastify.hasRequestDecorator("idempotency")) {
    fastify.decorateRequest("idempotency", undefined);
  }
  watchHandlerTimeout(fastify);
  fastify.addHook("onError", async (request, _reply, error) => handlerFailed(request.raw, error));
  done();
};

/** Protects the routes in its scope. A write that is declared before the `register` call must set `config.idempotency`. */
export const idempotency: FastifyPluginCallback<IdempotencyPluginOptions> = Object.assign(plugin, {
  // Equivalent to fastify-plugin: applies the hooks to the parent's encapsulation context.
  [Symbol.for("skip-override")]: true,
  [Symbol.for("fastify.display-name")]: "@claimlock/client",
  [Symbol.for("plugin-meta")]: { name: "@claimlock/client", fastify: "5.x" },
});

export default idempotency;

function protectRoute(route: Route, methods: readonly string[], options: IdempotencyOptions<FastifyRequest>): void {
  const guard = new Guard<FastifyRequest>(readOptions(options));
  if (!methods.some((method) => guard.covers(method))) {
    return;
  }
  // Appended last, so that the route's authentication hooks run first.
  route.preParsing = [...toArray(route.preParsing), readAheadHook(guard)];
  route.preHandler = [...toArray(route.preHandler), claimHook(guard)];
  route.handler = wrapHandler(route.handler, isOwnHandler(route));
}

function readAheadHook(guard: Guard<FastifyRequest>): preParsingAsyncHookHandler {
  return async (request, reply, payload) => {
    const { header, fingerprint, maxBody } = guard.options;
    const isCovered = guard.covers(request.method) && requestHeader(request.raw, header).length > 0;
    if (isCovered && fingerprint === undefined) {
      try {
        const content = await peek(payload, request.headers["content-type"], maxBody);
        contents.set(request, content);
        if ((content.jsonBody ?? content.body)?.length === 0) {
          // Peeking may already have made the empty stream emit "end", so give the parser a new one.
          return Readable.from([], { objectMode: false });
        }
      } catch (error) {
        if (error instanceof BodyTooLarge) {
          await sendReply(reply, await guard.render(guard.tooLarge(), request));
        } else if (error instanceof BodyAborted) {
          await sendReply(reply, CLIENT_GONE);
        } else {
          throw error;
        }
      }
    }
    return payload;
  };
}

function claimHook(guard: Guard<FastifyRequest>): preHandlerAsyncHookHandler {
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
      // For a key that a hook set after the body was parsed.
      body: request.body,
      baseline: replyHeaders(reply),
      onTimeout: () => replyTimedOut(reply),
    });
    executionOf(req)?.expectEntry();
    switch (protection.is) {
      case "claimed":
        request.idempotency = protection.handle;
        watchAwait(reply);
        watchSend(reply);
        break;
      case "respond":
        await sendReply(reply, protection.response);
        break;
      case "disconnected":
        await sendReply(reply, CLIENT_GONE);
        break;
    }
  };
}

/** False for a function that only forwards its arguments, and for NestJS's pipeline, whose guards have yet to run. */
function isOwnHandler({ handler, config }: Route): boolean {
  const isWrapper = wrappers.has(handler) || handler.length > 2 || isVariadic(handler);
  return !isWrapper && !Object.getOwnPropertySymbols(config ?? {}).some((key) => key.description?.startsWith("nest."));
}

/** Records a handler's errors before an error handler turns them into responses. */
function wrapHandler(handler: RouteHandlerMethod, isBody: boolean): RouteHandlerMethod {
  const wrapper: RouteHandlerMethod = function (this: FastifyInstance, request, reply) {
    if (isBody) {
      executionOf(request.raw)?.enterBody();
    }
    const failed = (error: unknown): never => {
      handlerFailed(request.raw, error);
      throw error;
    };
    const returned = (value: unknown) => {
      if (value === undefined) {
        return sendIfDisconnected(reply);
      }
      // Fastify may discard a result that follows a timeout.
      return reply.sent && executionOf(request.raw)?.isOverrun ? void reply.send(value) : value;
    };
    try {
      const result = callHandler(request.raw, () => handler.call(this, request, reply));
      // A reply is also thenable, but errors sent through it are reported by onError.
      return result !== reply && isPromise(result) ? result.then(returned, failed) : result;
    } catch (error) {
      return failed(error);
    }
  };
  wrappers.add(wrapper);
  return wrapper;
}

function toArray<T>(hooks: T | T[] | null | undefined): T[] {
  return hooks == null ? [] : Array.isArray(hooks) ? hooks : [hooks];
}

function isPromise(value: unknown): value is Promise<unknown> {
  return typeof (value as Promise<unknown> | undefined)?.then === "function";
}
