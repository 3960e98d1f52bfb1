import { Guard } from "./guard.js";
import { type IdempotencyOptions, readOptions, routeOptions } from "./options.js";

/** For middleware that learns only from each request whether it is mounted on one route or on many. */
export function guardsOf<R, T>(options: IdempotencyOptions<R, T>): Record<"route" | "wide", Guard<R>> {
  const wide = new Guard(readOptions(options));
  return { wide, route: options.methods === undefined ? new Guard(readOptions(routeOptions<R>({}, options))) : wide };
}
