/** Observes the start of an Express route's handler. Express 4 has no hook for it, so the route's own function is wrapped. */
import type { IncomingMessage } from "node:http";
import { isVariadic, passesOnlyErrors } from "./handler-source.js";
import { executionOf } from "./node-exchange.js";

type Handle = (req: IncomingMessage, ...rest: unknown[]) => unknown;

interface Layer {
  handle: Handle;
  /** Undefined for all methods. */
  readonly method?: string;
}

interface Route {
  readonly dispatch?: unknown;
  readonly stack: readonly Layer[];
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
  for (const layer of stack.filter((each) => !observed.has(each))) {
    observed.add(layer);
    if (isHandler(layer, stack)) {
      layer.handle = new Proxy(layer.handle, {
        apply(handle, self, args) {
          executionOf(args[0])?.enterBody();
          return Reflect.apply(handle, self, args);
        },
      });
    }
  }
}

/** A function that can pass a request on may be a rate limiter, or a whole framework, such as NestJS. */
function isHandler(layer: Layer, stack: readonly Layer[]): boolean {
  const { handle, method } = layer;
  if (handle.length !== 3) {
    return [1, 2].includes(handle.length) && !isVariadic(handle);
  }
  // Error handlers take four parameters.
  const last = stack.findLast((each) => each.handle.length < 4 && (!method || !each.method || each.method === method));
  return layer === last && passesOnlyErrors(handle);
}
