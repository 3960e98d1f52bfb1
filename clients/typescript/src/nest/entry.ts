/** Observes the start of a handler's body, which follows its interceptors, pipes and locks. */
import { AsyncLocalStorage } from "node:async_hooks";
import type { NestInterceptor } from "@nestjs/common";
import { executionOf } from "../http/node-exchange.js";

export type Handler = (...args: never[]) => unknown;

/** The original method of each wrapper that reports its start. */
const bodies = new WeakMap<object, Handler>();
const expected = new AsyncLocalStorage<{ body: Handler | undefined; execution: ReturnType<typeof executionOf> }>();

/** Must be a handler's last interceptor, because any other could lose the async context. */
export const entryInterceptor: NestInterceptor = {
  intercept(context, next) {
    const request = context.switchToHttp().getRequest();
    const execution = executionOf(request?.raw ?? request);
    return expected.run({ body: bodies.get(context.getHandler()), execution }, () => next.handle());
  },
};

/** Whether the handler's start is certain to be reported. */
export function reportsEntry(handler: object): boolean {
  return bodies.has(handler) && Reflect.getMetadata("__interceptors__", handler)?.at(-1) === entryInterceptor;
}

/** Wraps a method so that it reports its start, unless it already does. */
export function observed(method: Handler): Handler {
  if (bodies.has(method)) {
    return method;
  }
  return standIn(method, function (this: unknown, ...args) {
    const call = expected.getStore();
    if (call?.body === method) {
      call.execution?.enter();
    }
    return method.apply(this, args);
  });
}

/** Gives a method's name and metadata to a wrapper, which must report the start or call an {@link observed} method. */
export function standIn(method: Handler, wrapper: Handler): Handler {
  for (const key of Reflect.getMetadataKeys(method)) {
    Reflect.defineMetadata(key, Reflect.getMetadata(key, method), wrapper);
  }
  bodies.set(wrapper, bodies.get(method) ?? method);
  return Object.defineProperty(wrapper, "name", { value: method.name });
}
