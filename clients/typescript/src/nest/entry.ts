/** Observes the start and end of a handler's body, which follows its interceptors, pipes and locks. */
import { AsyncLocalStorage } from "node:async_hooks";
import type { NestInterceptor } from "@nestjs/common";
import { isObservable, lastValueFrom, Observable, Subject, takeUntil, tap } from "rxjs";
import { replyTimedOut } from "../http/fastify-reply.js";
import { callHandler, executionOf, timedOut } from "../http/node-exchange.js";
import { onAbort } from "../util/signals.js";
import { warnOnce } from "../util/warnings.js";
import { interceptorsOf } from "./metadata.js";

export type Handler = (...args: never[]) => unknown;

/** The original method of each wrapper that reports its start. */
const bodies = new WeakMap<object, Handler>();
const expected = new AsyncLocalStorage<{ body: Handler | undefined; enter(run: () => unknown): unknown } | undefined>();
/** Renders each request's result after a timeout. */
export const lateSenders = new WeakMap<object, (result: unknown) => Promise<void>>();

/** Must be a handler's last interceptor, because any other could lose the async context. */
export const entryInterceptor: NestInterceptor = {
  intercept(context, next) {
    const request = context.switchToHttp().getRequest();
    const req = request?.raw ?? request;
    const execution = executionOf(req);
    if (execution === undefined) {
      return expected.run(undefined, () => next.handle());
    }
    return new Observable((subscriber) => {
      let isRunning = false;
      let hasResult = false;
      let mayEmitAgain = true;
      const returned = (value: unknown) => {
        mayEmitAgain = isObservable(value);
      };
      const stop = new Subject<void>();
      const body = bodies.get(context.getHandler());
      const enter = (run: () => unknown): unknown => {
        isRunning = true;
        if (body !== undefined && isMethodDefinition(body)) {
          execution.enterBody();
        }
        const result = callHandler(req, run, work);
        if (result instanceof Promise) {
          result.then(returned, () => {});
        } else {
          returned(result);
        }
        return result;
      };
      const results = expected.run({ body, enter }, () => next.handle());
      const forward = tap((result) => {
        hasResult = true;
        if (!mayEmitAgain) {
          // An interceptor may fail on this result before `work` settles, which is not a timeout.
          isRunning = false;
          execution.handlerEnded(work);
        }
        subscriber.next(result);
      });
      const output = new Subject<unknown>();
      const work = lastValueFrom(output, { defaultValue: undefined }).finally(() => {
        isRunning = false;
      });
      work.then(
        () => subscriber.complete(),
        (error) => subscriber.error(error),
      );
      // Last, because it may call the handler at once.
      results.pipe(takeUntil(stop), forward).subscribe(output);
      // A timeout interceptor unsubscribes, which does not stop a promise.
      return () => {
        if (isRunning && request.raw) {
          replyTimedOut(context.switchToHttp().getResponse());
        } else if (isRunning) {
          timedOut(req);
        }
        if (!isRunning || hasResult) {
          return stop.next();
        }
        onAbort(execution.handle.signal, () => stop.next());
        work
          .then(
            (result) => (execution.isOverrun && hasResult ? lateSenders.get(req)?.(result) : undefined),
            () => {},
          )
          .catch((error) => warnOnce(`a result could not be stored after a timeout: ${error}`));
      };
    });
  },
};

/** Distinguishes a class's own method from a decorator's wrapper, which may be a rate limiter, and may have copied the name. */
function isMethodDefinition(method: Handler): boolean {
  return /^(?:async\s+)?([^\s(]+)\s*\(/.exec(String(method))?.[1] === method.name;
}

/** Whether the handler's start is certain to be reported. */
export function reportsEntry(handler: object): boolean {
  return bodies.has(handler) && interceptorsOf(handler).at(-1) === entryInterceptor;
}

/** Wraps a method so that it reports its start, unless it already does. */
export function observed(method: Handler): Handler {
  if (bodies.has(method)) {
    return method;
  }
  return standIn(method, function (this: unknown, ...args) {
    const call = expected.getStore();
    const run = () => method.apply(this, args);
    return call?.body === method ? call.enter(run) : run();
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
