/**
 * Idempotency middleware for Express 4 and 5.
 *
 * @packageDocumentation
 */
import { isDeepStrictEqual } from "node:util";
import type { ErrorRequestHandler, Request, RequestHandler } from "express";
import { Guard } from "./http/guard.js";
import { handlerFailed, protect, sendResponse } from "./http/node-exchange.js";
import { type IdempotencyHandle, type IdempotencyOptions, readOptions } from "./http/options.js";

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
        case "respond":
          return sendResponse(res, protection.response);
        case "disconnected":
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
 * Reports handler errors to the middleware. Mount it after the routes and before other error handlers. Without it, the
 * middleware sees only the status of the error response.
 */
export function idempotencyErrors(): ErrorRequestHandler {
  return (error, req, _res, next) => {
    handlerFailed(req, error);
    next(error);
  };
}
