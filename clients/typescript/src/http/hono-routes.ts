import { isVariadic } from "./handler-source.js";

interface Route {
  readonly method: string;
  readonly path: string;
  /** A sub-application with an error handler wraps its functions. */
  readonly handler: { length: number; name?: string; __COMPOSED_HANDLER?: Route["handler"] };
}

/** The function that the application registered. Hono's wrappers are named `handler`. */
function unwrap(handler: Route["handler"]): Route["handler"] {
  if (handler.__COMPOSED_HANDLER) {
    return unwrap(handler.__COMPOSED_HANDLER);
  }
  const holdsFunction = (key: PropertyKey) =>
    typeof Object.getOwnPropertyDescriptor(handler, key)?.value === "function";
  if (handler.name === "handler" && handler.length === 2 && Reflect.ownKeys(handler).some(holdsFunction)) {
    throw new Error("cannot read the sub-applications of this version of Hono: upgrade @claimlock/client");
  }
  return handler;
}

/** Whether a function belongs to a route. `use` and `all` register alike, but only middleware takes `next`. */
function isHandler(route: Route): boolean {
  return route.method !== "ALL" || isTerminal(route);
}

/** Whether a function does not take `next`, and so cannot be middleware. */
function isTerminal({ handler }: Route): boolean {
  return unwrap(handler).length < 2;
}

/** Whether the middleware of `hono/timeout` precedes the handler. */
export function hasTimeout(routes: readonly Route[]): boolean {
  const isTimeout = ({ handler }: Route) => /^timeout\d*$/.test(unwrap(handler).name ?? "");
  const first = routes.find((route) => isTerminal(route) || isTimeout(route));
  return first !== undefined && !isTerminal(first);
}

/** Whether the first of a request's remaining functions is mounted on one route. */
export function isOnRoute(routes: readonly Route[]): boolean {
  const [own] = routes;
  // A catch-all handler may be this middleware's route, or a fallback for the whole application.
  const isCatchAll = own?.method === "ALL" && own.path.endsWith("*");
  return (
    !isCatchAll && routes.some((route) => route.method === own?.method && route.path === own.path && isHandler(route))
  );
}

interface RoutedRequest {
  readonly matchedRoutes?: readonly Route[];
  readonly routeIndex?: number;
}

/** A request's functions from the running one on. */
export function remainingRoutes(req: RoutedRequest): readonly Route[] {
  const routes = req.matchedRoutes ?? matchResultOf(req)?.map((match) => match?.[0]?.[1]);
  if (typeof routes?.[req.routeIndex ?? -1]?.handler !== "function") {
    throw new Error("cannot read the routes of this version of Hono: upgrade @claimlock/client");
  }
  return routes.slice(req.routeIndex);
}

/** Hono 5 has only the helper in `hono/route`, which this module cannot import because it also serves other frameworks. */
function matchResultOf(req: object): [[unknown, Route]][] | undefined {
  return Object.getOwnPropertySymbols(Object.getPrototypeOf(req))
    .map((key) => Reflect.get(req, key)?.[0])
    .find(Array.isArray);
}

/**
 * Returns whether the request has reached one of the remaining routes. Hono 5 restores `routeIndex` as the chain unwinds.
 *
 * @param onHandler - Called before a function that cannot be middleware.
 */
export function watchRoutes(req: RoutedRequest, routes: readonly Route[], onHandler: () => void): () => boolean {
  const first = req.routeIndex ?? 0;
  const outerLayer = Object.getOwnPropertyDescriptor(req, "routeIndex");
  let [current, deepest] = [first, first];
  Object.defineProperty(req, "routeIndex", {
    get: () => current,
    set: (index: number) => {
      outerLayer?.set?.(index);
      [current, deepest] = [index, Math.max(deepest, index)];
      const route = routes[index - first];
      if (route !== undefined && isTerminal(route) && !isVariadic(unwrap(route.handler))) {
        onHandler();
      }
    },
  });
  return () => routes.slice(0, deepest - first + 1).some(isHandler);
}
