/** Observes the start of an Express route's handler. Express 4 has no hook for it, so the route's own function is wrapped. */
import type { IncomingMessage } from "node:http";
import { executionOf } from "./node-exchange.js";

type Handle = (req: IncomingMessage, ...rest: unknown[]) => unknown;

interface Route {
  readonly dispatch?: unknown;
  readonly stack: readonly { handle: Handle }[];
}

const ROUTE = Symbol("route");
const observed = new WeakSet<object>();

/** Shared by all requests, because V8 keeps accessors in the old generation. */
const ACCESSOR = {
  configurable: true,
  enumerable: true,
  get(this: { [ROUTE]?: Route }) {
    return this[ROUTE];
  },
  set(this: { [ROUTE]?: Route }, route: Route | undefined) {
    this[ROUTE] = route;
    // Other frameworks that accept Express middleware also set `req.route`.
    if (route?.dispatch !== undefined) {
      observe(route);
    }
  },
};

/** Reports to the request's execution when its current route, or a later one, calls a handler. */
export function watchHandler(req: IncomingMessage & { route?: unknown }): void {
  const { route } = req;
  Object.defineProperty(req, "route", ACCESSOR);
  req.route = route;
}

function observe({ stack }: Route): void {
  if (!Array.isArray(stack)) {
    throw new Error("cannot read the routes of this version of Express: upgrade @claimlock/client");
  }
  for (const layer of stack) {
    // A function that takes `next`, or only `...args`, may be a rate limiter or a whole framework, such as NestJS.
    if ([1, 2].includes(layer.handle.length) && !observed.has(layer)) {
      observed.add(layer);
      layer.handle = new Proxy(layer.handle, {
        apply(handle, self, args) {
          executionOf(args[0])?.enterBody();
          return Reflect.apply(handle, self, args);
        },
      });
    }
  }
}
