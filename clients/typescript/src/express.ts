/**
 * Middleware for Express 4 and 5: requests with an idempotency key are done once.
 *
 * @packageDocumentation
 */
import { isDeepStrictEqual } from "node:util";
import type { ErrorRequestHandler, Request, RequestHandler } from "express";
import { Guard } from "./http/guard.js";
import { answer, handlerFailed, protect } from "./http/node-exchange.js";
import { type IdempotencyHandle, type IdempotencyOptions, readOptions } from "./http/options.js";

export { BadOptions } from "./http/options.js";
export type * from "./http/public.js";

declare global {
  namespace Express {
    interface Request {
      /** The claim under which the handler works; undefined where the request is not protected. */
      idempotency?: IdempotencyHandle;
    }
  }
}

/**
 * Middleware for an app, a router or a route. It may stand before or after the body parsers: before, or with `req.rawBody`, the body
 * is compared as it was sent; after, as it was parsed.
 *
 * @throws BadOptions for what is missing, unknown or out of range.
 */
export function idempotency<T = unknown>(options: IdempotencyOptions<Request, T>): RequestHandler {
  const guard = new Guard<Request>(readOptions(options));
  return async (req, res, next) => {
    try {
      const { rawBody } = req as { rawBody?: unknown };
      const exchange = { request: req, req, res, target: req.originalUrl, rawBody, body: parsedBody(req) };
      const protection = await protect(guard, exchange);
      switch (protection.is) {
        case "claimed":
          req.idempotency = protection.handle;
          break;
        case "answered":
          return answer(res, protection.response);
        case "gone":
          return;
      }
    } catch (error) {
      // Express 4 ignores a rejected promise, and a falsy error would run the handler.
      return next(error || new Error("an idempotency option failed without an error"));
    }
    next();
  };
}

/** The parsers of Express 4 (which has `req.param`) set `body` to `{}` even when they skip a request. */
function parsedBody(req: Request): unknown {
  const { body } = req;
  return "param" in req && !("_body" in req) && isDeepStrictEqual(body, {}) ? undefined : body;
}

/**
 * Lets the middleware know what handlers throw: to be mounted after the routes, before error handlers. Without it a handler that throws
 * is known by the status of what the error handler answers.
 */
export function idempotencyErrors(): ErrorRequestHandler {
  return (error, req, _res, next) => {
    handlerFailed(req, error);
    next(error);
  };
}
