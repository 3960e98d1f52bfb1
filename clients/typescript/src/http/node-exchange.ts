import { AsyncLocalStorage } from "node:async_hooks";
import type { IncomingMessage, ServerResponse } from "node:http";
import type { StoredResponse } from "../types.js";
import { type BodySource, contentOf, isUnread } from "./body.js";
import { Capture, prepare } from "./capture.js";
import type { Execution, OuterExecution } from "./execution.js";
import { type Content, operationOf } from "./fingerprint.js";
import type { Admission, Guard } from "./guard.js";
import type { HeaderLine } from "./headers.js";
import { valuesOf } from "./key.js";
import type { IdempotencyHandle } from "./options.js";

/** A request and its response, as Node has them under any framework. */
export interface Exchange<R> extends BodySource {
  /** The request as the framework has it. */
  readonly request: R;
  readonly res: ServerResponse;
  /** The path and query as they were sent. */
  readonly target: string;
  /** What the request is recognised by, where somebody has read its body. */
  readonly content?: Content | undefined;
  /** The headers that are set, where the framework keeps them apart from the response until it is sent. */
  readonly baseline?: readonly HeaderLine[] | undefined;
}

/** What is to be done with a request. */
export type Protection =
  /** The handler is to be called; what it writes is captured. */
  | { readonly is: "claimed"; readonly handle: IdempotencyHandle }
  /** The handler is to be called; nothing else is done. */
  | { readonly is: "unprotected" }
  /** The handler is not to be called: this is the response. */
  | { readonly is: "answered"; readonly response: StoredResponse }
  /** The handler is not to be called: nobody waits for a response. */
  | { readonly is: "gone" };

interface Running {
  readonly execution: OuterExecution & Pick<Execution<never>, "failed" | "works">;
  readonly capture: Capture;
}

const running = new WeakMap<IncomingMessage, Running>();
/** The request whose handler is at work, where that was called by {@link callHandler}. */
const atWork = new AsyncLocalStorage<IncomingMessage>();

/**
 * Decides about a request. Where its handler is to be called under a claim, all that it writes from now on is captured.
 *
 * @throws whatever functions among the options throw.
 */
export async function protect<R>(guard: Guard<R>, exchange: Exchange<R>): Promise<Protection> {
  const { req, res } = exchange;
  const { options } = guard;
  if (!guard.covers(req.method)) {
    return { is: "unprotected" };
  }
  // Where it is only read ahead, a client that goes away takes it along from whoever comes to read it then.
  const isReadAhead = exchange.content === undefined && options.fingerprint === undefined && isUnread(req);
  const admission = await admit(guard, exchange);
  if (admission.is !== "claimed") {
    return admission;
  }
  const { execution } = admission;
  if (isGone(res)) {
    await execution.notStarted("its client went away before it was begun");
    return { is: "gone" };
  }
  const capture = new Capture(
    res,
    { limit: options.maxResponse, baseline: exchange.baseline ?? [] },
    {
      written: (response) =>
        execution.written(response, {
          isSuspect: isReadAhead && req.destroyed && !req.readableEnded && response.status >= 400,
          isOfHandler: atWork.getStore() === req,
        }),
      cutOff: (isOver) => execution.cutOff(isOver),
    },
  );
  running.set(req, { execution, capture });
  return { is: "claimed", handle: execution.handle };
}

async function admit<R>(guard: Guard<R>, exchange: Exchange<R>): Promise<Admission<R>> {
  const { req, res } = exchange;
  const left = new AbortController();
  const onClose = () => left.abort();
  res.once("close", onClose);
  try {
    return await guard.admit(exchange.request, {
      method: req.method ?? "",
      header: (name) => valuesOf(req.rawHeaders, name),
      outer: running.get(req)?.execution,
      operation: operationOf(req.method ?? "", exchange.target),
      content: async () => exchange.content ?? (await contentOf(exchange, guard.options.maxBody)),
      signal: left.signal,
    });
  } finally {
    res.off("close", onClose);
  }
}

/** Whether any layer of the middleware has claimed this request. */
export function isClaimed(req: IncomingMessage): boolean {
  return running.has(req);
}

/** Calls the handler of a request, of a framework that takes a promise for its end. What it returns is given back. */
export function callHandler(req: IncomingMessage, handler: () => unknown): unknown {
  const result = atWork.run(req, handler);
  if (result instanceof Promise) {
    running.get(req)?.execution.works(result);
  }
  return result;
}

/** The handler of a request threw: its framework is about to answer in its place. */
export function handlerFailed(req: IncomingMessage, error: unknown): void {
  const run = running.get(req);
  run?.execution.failed(error);
  run?.capture.failed();
}

/** Sends a response, over the headers that are set already. */
export function answer(res: ServerResponse, response: StoredResponse): void {
  if (!isGone(res)) {
    const body = prepare(res, response);
    res.end(body);
  }
}

/** Sends a response in place of whatever is written from now on, once that is ended. */
export function answerInstead(res: ServerResponse, response: StoredResponse, baseline: readonly HeaderLine[]): void {
  const judge = { written: async () => response, cutOff: () => undefined };
  new Capture(res, { limit: Number.POSITIVE_INFINITY, baseline }, judge);
}

function isGone(res: ServerResponse): boolean {
  return res.destroyed || res.socket?.destroyed === true;
}
