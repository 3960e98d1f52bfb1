/**
 * Idempotency keys for handlers that take a `Request` and return a `Response`, such as those of Next.js and Hono. Requires Node.js.
 *
 * @packageDocumentation
 */

import { fetchExecutionOf, handles, protectFetch } from "./http/fetch-exchange.js";
import { hasTimeout, isOnRoute, remainingRoutes, watchRoutes } from "./http/hono-routes.js";
import { runIsolated } from "./http/hono-timeout.js";
import { guardsOf } from "./http/mount.js";
import {
  type Awaitable,
  BadOptions,
  type CommonOptions,
  type IdempotencyHandle,
  type IdempotencyOptions,
  type ReferenceOption,
  type ScopeOption,
} from "./http/options.js";

export { BadOptions } from "./http/options.js";
export type * from "./http/public.js";

/**
 * Wraps a handler so that it runs once per idempotency key. Authenticate outside the wrapper, as a replay skips the handler.
 * `scope` receives the same arguments as the handler.
 *
 * @throws BadOptions for a missing, unknown or out-of-range option.
 */
export function withIdempotency<R extends Request = Request, A extends unknown[] = [], T = unknown>(
  handler: (request: R, ...args: A) => Awaitable<Response>,
  // The indexed type keeps a `scope` with fewer parameters from narrowing A.
  options: CommonOptions<R> & ScopeOption<R, [A][A extends unknown ? 0 : never]> & ReferenceOption<R, T>,
): (request: R, ...args: A) => Promise<Response> {
  // The handler may be a router.
  const guard = guardsOf(options as IdempotencyOptions<R, T>).wide;
  return (request, ...args) =>
    protectFetch(guard, { request, raw: request, args, run: async () => await handler(request, ...args) });
}

/** The parts of Hono's `Context` that the middleware uses. */
export interface HonoContext {
  readonly req: {
    readonly raw: Request;
    readonly bodyCache: object;
    readonly matchedRoutes?: readonly { method: string; path: string; handler: { length: number } }[];
    readonly routeIndex?: number;
    arrayBuffer(): Promise<ArrayBuffer>;
    formData(): Promise<FormData>;
  };
  readonly error: unknown;
  readonly finalized: boolean;
  get res(): Response;
  set res(response: Response | undefined);
  newResponse(body: null): Response;
}

/**
 * Hono middleware, to be mounted after authentication. Option functions receive the `Context`.
 *
 * @throws BadOptions for a missing, unknown or out-of-range option.
 */
export function honoIdempotency<C extends HonoContext, T = unknown>(
  options: IdempotencyOptions<C, T>,
): (context: C, next: () => Promise<void>) => Promise<void> {
  const guards = guardsOf(options);
  return async (context, next) => {
    const { req } = context;
    const { raw } = req;
    if (!guards.wide.covers(raw.method)) {
      return await next();
    }
    const routes = remainingRoutes(req);
    const guard = isOnRoute(routes) ? guards.route : guards.wide;
    if (!guard.options.methods.has(raw.method) && !raw.headers.has(guard.options.header)) {
      return await next();
    }
    if (hasTimeout(routes)) {
      throw new BadOptions(
        "a retry could run beside a handler that has timed out: mount timeout before honoIdempotency",
      );
    }
    const response = await protectFetch(guard, {
      request: context,
      raw,
      isRouted: watchRoutes(req, routes, () => fetchExecutionOf(context, raw)?.enterBody()),
      baseline: [...context.newResponse(null).headers],
      // Hono derives every form of the body from the first one read. A re-encoded form needs its new boundary.
      cachedBody: async () =>
        new Response(await (Object.keys(req.bodyCache)[0] === "formData" ? req.formData() : req.arrayBuffer())),
      run: async (execution) => {
        const error = await (execution ? runIsolated(context, next, execution) : next());
        if (!context.finalized) {
          throw new TypeError("the handler must return a Response");
        }
        if (error !== undefined) {
          execution?.failed(error);
        }
        return context.res;
      },
    });
    // Otherwise Hono copies the headers of the handler's response to the one that replaces it.
    context.res = undefined;
    context.res = response;
  };
}

/** The claim under which a handler runs, or undefined if the request is not protected. */
export function idempotencyClaim(request: Request | HonoContext): IdempotencyHandle | undefined {
  return handles.get(request) ?? ("req" in request ? handles.get(request.req.raw) : undefined);
}
