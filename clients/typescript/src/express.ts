/**
 * Idempotency middleware for Express 4 and 5.
 *
 * @packageDocumentation
 */
import { isDeepStrictEqual } from "node:util";
import type { ErrorRequestHandler, Request, RequestHandler } from "express";
import { watchHandler } from "./http/express-handler.js";
import { guardsOf } from "./http/mount.js";
import { callNext, failedLate, handlerFailed, protect, sendResponse, timedOut } from "./http/node-exchange.js";
import type { IdempotencyHandle, IdempotencyOptions } from "./http/options.js";

export { BadOptions } from "./http/options.js";
export type * from "./http/public.js";

declare global {
  namespace Express {
    interface Request {
      /** The request's claim, or undefined if the request is not protected. */
      idempotency?: IdempotencyHandle;
    }
  }
}

/**
 * Creates middleware for an app, router or route. Mounted before the body parsers, or with `req.rawBody`, it
 * fingerprints the raw body; otherwise, the parsed body.
 *
 * @throws BadOptions for a missing, unknown or out-of-range option.
 */
export function idempotency<T = unknown>(options: IdempotencyOptions<Request, T>): RequestHandler {
  const guards = guardsOf(options);
  return async (req, res, next) => {
    try {
      toDictionary(req);
      toDictionary(res);
      const { rawBody, route } = req as { rawBody?: unknown; route?: Route };
      if (route?.stack !== undefined && req.next === undefined) {
        throw new Error("cannot tell routes from middleware in this version of Express: upgrade @claimlock/client");
      }
      // `req.route` stays set after a route has passed the request on, but only a route has a `next` of its own.
      const isOnRoute = route !== undefined && next !== req.next && !isCatchAll(route);
      const guard = isOnRoute ? guards.route : guards.wide;
      const isRouted = () => isOnRoute || (req.route !== route && !isCatchAll(req.route));
      const onTimeout = () => timedOut(req, () => watchErrors(req));
      const [target, body] = [req.originalUrl, parsedBody(req)];
      const protection = await protect(guard, { request: req, req, res, target, rawBody, body, isRouted, onTimeout });
      switch (protection.is) {
        case "claimed":
          req.idempotency = protection.handle;
          watchHandler(req);
          break;
        case "respond":
          return sendResponse(res, protection.response);
        case "disconnected":
          return;
      }
    } catch (error) {
      // Express 4 ignores a rejected promise, and a falsy error would run the handler.
      return next(error || new Error("an idempotency option failed without an error"));
    }
    callNext(req, next);
  };
}

/**
 * Express gives each request and response a unique hidden class, so every property access misses V8's inline caches.
 * Deleting a property other than the newest turns the object into a dictionary, which is faster than that.
 */
function toDictionary(message: object): void {
  const own = Object.getOwnPropertyDescriptor(message, "socket");
  if (own !== undefined && Reflect.deleteProperty(message, "socket")) {
    Object.defineProperty(message, "socket", own);
  }
}

interface Route {
  readonly path: unknown;
  readonly methods?: Record<string, boolean>;
  readonly stack?: readonly { handle: RequestHandler; method?: string }[];
}

const claimlockLateError: ErrorRequestHandler = (error, req, _res, next) => {
  failedLate(req, error);
  next(error);
};

/** Adds an error handler to the route, once. Those of the application are skipped if a timeout's error has passed them. */
function watchErrors(req: Request): void {
  const { methods, stack }: Partial<Route> = req.route ?? {};
  const method = req.method.toLowerCase();
  const isWatched = stack?.some((layer) => layer.method === method && layer.handle.name === claimlockLateError.name);
  if (isWatched === false && (methods?.[method] || methods?._all)) {
    req.route[method](claimlockLateError);
  }
}

/** Whether a route stands in for `use`, like `app.all("/api/*rest", middleware)`. */
function isCatchAll({ path, methods, stack }: Route): boolean {
  if (!(path instanceof RegExp || String(path).includes("*"))) {
    return false;
  }
  const last = stack?.findLast(({ handle }) => handle.name !== claimlockLateError.name)?.handle;
  if (methods === undefined || last === undefined) {
    throw new Error("cannot read the routes of this version of Express: upgrade @claimlock/client");
  }
  // `router.all` sets `_all`, while `app.all` adds each method.
  return Boolean(methods._all || methods.trace) && last.length === 3;
}

/** The parsers of Express 4 (which has `req.param`) set `body` to `{}` even when they skip a request. */
function parsedBody(req: Request): unknown {
  const { body } = req;
  return "param" in req && !("_body" in req) && isDeepStrictEqual(body, {}) ? undefined : body;
}

/**
 * Reports handler errors to the middleware. Mount it after the routes and before other error handlers. Without it, the
 * middleware sees only the status of the error response.
 */
export function idempotencyErrors(): ErrorRequestHandler {
  return (error, req, _res, next) => {
    handlerFailed(req, error);
    next(error);
  };
}
