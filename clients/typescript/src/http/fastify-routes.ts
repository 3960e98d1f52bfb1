import type { FastifyInstance, RouteOptions } from "fastify";
import { BadOptions } from "./options.js";

/** What Fastify's route options and its compiled route context have in common. */
export type Route = Pick<RouteOptions, "config" | "preParsing" | "preHandler" | "handler">;

interface CompiledRoute extends Route {
  readonly config: NonNullable<Route["config"]> & { method: string | string[]; url: string };
  readonly server: FastifyInstance;
  readonly errorHandler: object;
}

/** One registration of the plugin. */
export interface Plugin {
  /** Whether it protects the routes that have no mark. */
  readonly isGlobal: boolean;
  /** Whether it would protect this method of a route. */
  covers(route: Route, method: string): boolean;
  protect(route: Route, methods: readonly string[]): void;
}

interface Registration extends Plugin {
  readonly scope: FastifyInstance;
  /** In the config of the routes that `onRoute` has reported. */
  readonly visited: symbol;
  /** In the error handler of the routes that follow the `register` call. */
  readonly loaded: symbol;
}

const REGISTRATIONS = Symbol.for("claimlock.registrations");

/** Protects the routes in a plugin's scope, and stops the application from starting if one would be left out. */
export function protectRoutes(scope: FastifyInstance, plugin: Plugin): void {
  const [visited, loaded] = [Symbol("claimlock.visited"), Symbol("claimlock.loaded")];
  scope.addHook("onRoute", (route) => {
    if (route.config?.idempotency ?? plugin.isGlobal) {
      plugin.protect(route, [route.method].flat());
    }
    route.config = Object.assign({ [visited]: true }, route.config);
  });

  // Each route inherits the instance's error handler in a step that is queued in declaration order, together with the plugins.
  // Only routes after the `register` call therefore inherit from this marked copy.
  const handlerKey = findSymbol(scope, "fastify.errorHandler");
  if (handlerKey === undefined) {
    throw unreadable();
  }
  const handler = Reflect.get(scope, handlerKey);
  const copy = Object.assign(Object.create(Object.getPrototypeOf(handler)), handler, { [loaded]: true });
  Reflect.set(scope, handlerKey, copy);

  // An encapsulated instance has its parent as prototype.
  let root: FastifyInstance & { [REGISTRATIONS]?: Registration[] } = scope;
  while (Object.getPrototypeOf(root)?.addHook !== undefined) {
    root = Object.getPrototypeOf(root);
  }
  const registrations = root[REGISTRATIONS] ?? [];
  root[REGISTRATIONS] = registrations;
  if (registrations.push({ ...plugin, scope, visited, loaded }) === 1) {
    root.addHook("onReady", async () => protectRemaining(compiledRoutes(root), registrations));
  }
}

/**
 * `onRoute` misses the routes that were declared before the plugin loaded, which without `await` includes those after `register`.
 * An instance-level `preHandler` would not do for them: it runs before the route's own, and so possibly before authentication.
 */
function protectRemaining(routes: readonly CompiledRoute[], registrations: readonly Registration[]): void {
  const reaches = ({ scope }: Registration, { server }: CompiledRoute) =>
    scope === server || Object.prototype.isPrototypeOf.call(scope, server);
  const unused = registrations.filter((each) => each.isGlobal && !routes.some((route) => reaches(each, route)));
  const mistakes = routes.flatMap((route) => {
    const { idempotency: mark, method, url } = route.config;
    const methods = [method].flat();
    const own = registrations.filter((each) => reaches(each, route));
    const applied = own.filter((each) => mark ?? (each.isGlobal && each.loaded in route.errorHandler));
    for (const each of applied.filter(({ visited }) => !(visited in route.config))) {
      each.protect(route, methods);
    }
    const isMissedBy = (plugins: readonly Plugin[]) =>
      plugins.some((each) => methods.some((name) => each.covers(route, name)));
    if (mark === false || applied.length > 0) {
      return [];
    }
    if (isMissedBy(own.filter(({ isGlobal }) => isGlobal))) {
      return `${method} ${url} is declared before the plugin: declare it after the register call, or mark it with { config: { idempotency: true } }`;
    }
    return isMissedBy(mark ? registrations : unused)
      ? `${method} ${url} is outside the plugin's encapsulation context: register the plugin on a parent of this route, or wrap the plugin that registers it in fastify-plugin`
      : [];
  });
  if (mistakes.length > 0) {
    const exemption = "To exempt a route, give it { config: { idempotency: false } }";
    throw new BadOptions(["idempotency keys would be ignored:", ...mistakes, exemption].join("\n"));
  }
}

/** Fastify has no public list of its routes, but `printRoutes` passes each to a function that it keeps in its argument. */
function compiledRoutes(root: FastifyInstance): CompiledRoute[] {
  const routes = new Set<CompiledRoute>();
  for (const method of root.supportedMethods) {
    let isSeen = false;
    const collect = ({ store }: { store: CompiledRoute }) => {
      isSeen = ["config", "server", "errorHandler", "preParsing", "preHandler", "handler"].every(
        (name) => name in Object(store),
      );
      routes.add(store);
      return {};
    };
    const options = { method, includeMeta: true };
    const tree = root.printRoutes(Object.defineProperty(options, "buildPrettyMeta", { get: () => collect, set() {} }));
    if (!isSeen && tree.includes(method)) {
      throw unreadable();
    }
  }
  return [...routes];
}

function unreadable(): Error {
  return new Error("cannot read the routes of this version of Fastify: upgrade @claimlock/client");
}

export function findSymbol(target: object | null, description: string): symbol | undefined {
  if (target === null) {
    return undefined;
  }
  const own = Object.getOwnPropertySymbols(target).find((symbol) => symbol.description === description);
  return own ?? findSymbol(Object.getPrototypeOf(target), description);
}
