import { warnOnce } from "../util/warnings.js";
import { Guard } from "./guard.js";
import { type IdempotencyOptions, readOptions, routeOptions } from "./options.js";

/** Whether middleware is mounted on one route or on many. An `opaque` function may be either, so its PUT and DELETE need no key. */
export type Mount = "route" | "wide" | "unknown" | "opaque";

type GuardSelector<R> = (mount: Mount, method: string, hasHeader: (name: string) => boolean) => Guard<R>;

/** For middleware that learns only from each request where it is mounted. */
export function guardSelector<R, T>(options: IdempotencyOptions<R, T>): GuardSelector<R> {
  const wide = new Guard(readOptions(options));
  const route = options.methods === undefined ? new Guard(readOptions(routeOptions<R>({}, options))) : wide;
  return (mount, method, hasHeader) => {
    if (mount === "unknown" && route.covers(method) && !wide.covers(method) && hasHeader(wide.options.header)) {
      warnOnce(
        "idempotency middleware on a path pattern ignored a key, because it protects only POST and PATCH: set methods, or mount it on the route",
      );
    }
    return mount === "route" || (mount === "opaque" && hasHeader(wide.options.header)) ? route : wide;
  };
}
