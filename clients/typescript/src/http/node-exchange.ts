import { AsyncLocalStorage } from "node:async_hooks";
import { type IncomingMessage, ServerResponse } from "node:http";
import type { StoredResponse } from "../types.js";
import { shared } from "../util/copies.js";
import { Cancellation } from "../util/signals.js";
import { type BodySource, contentOf, isUnread } from "./body.js";
import { type CaptureListener, prepare, ResponseCapture } from "./capture.js";
import type { Execution, OuterExecution } from "./execution.js";
import { type Content, operationOf } from "./fingerprint.js";
import type { Admission, Guard, IncomingRequest } from "./guard.js";
import type { HeaderLine } from "./headers.js";
import { requestHeader } from "./key.js";
import { LateResponse } from "./late-response.js";
import type { IdempotencyHandle } from "./options.js";
import { TimeoutWatch } from "./timeout-watch.js";

/** The Node.js request and response underlying a framework's request. */
export interface NodeExchange<R> extends BodySource, Pick<IncomingRequest, "isRouted"> {
  /** The framework's request object. */
  readonly request: R;
  readonly res: ServerResponse;
  /** The original path and query. */
  readonly target: string;
  /** Set if the adapter has already read the body. */
  readonly content?: Content | undefined;
  /** Headers that the framework has not yet set on `res`. */
  readonly baseline?: readonly HeaderLine[] | undefined;
  /** Replaces {@link timedOut} if the framework keeps response state of its own. */
  readonly onTimeout?: (() => void) | undefined;
}

/** The action that the framework adapter must take. */
export type Protection =
  /** Run the handler. Its response is captured. */
  | { readonly is: "claimed"; readonly handle: IdempotencyHandle }
  /** Run the handler without capturing. */
  | { readonly is: "unprotected" }
  /** Send this response instead of running the handler. */
  | { readonly is: "respond"; readonly response: StoredResponse }
  /** Do nothing: the client disconnected. */
  | { readonly is: "disconnected" };

interface ActiveRequest {
  readonly execution: OuterExecution &
    Pick<
      Execution<never>,
      | "failed"
      | "failedLate"
      | "trackHandler"
      | "handlerEnded"
      | "expectEntry"
      | "enter"
      | "isOverrun"
      | "onAbort"
      | "timedOut"
    >;
  readonly capture: ResponseCapture;
  readonly watch: TimeoutWatch;
  timedOut(onAttach?: (late: LateResponse) => void): void;
}

const running = shared("nodeRequests", new WeakMap<IncomingMessage, ActiveRequest>());
/** Set within the async context of {@link callHandler}. */
const currentRequest = shared("currentRequest", new AsyncLocalStorage<IncomingMessage>());

/**
 * Decides whether the handler runs, and starts capturing the response if the key is claimed.
 *
 * @throws any error from an option callback.
 */
export async function protect<R>(guard: Guard<R>, exchange: NodeExchange<R>): Promise<Protection> {
  const { req, res } = exchange;
  const { options } = guard;
  if (!guard.covers(req.method)) {
    return { is: "unprotected" };
  }
  // `ResponseCapture` needs it, or a failed response could be stored.
  if (res instanceof ServerResponse && !Reflect.has(res, "_header")) {
    throw new Error("cannot mark headers as sent in this version of Node.js: upgrade @claimlock/client");
  }
  // A disconnect discards a peeked body before the application's parser can read it.
  const isReadAhead = exchange.content === undefined && options.fingerprint === undefined && isUnread(req);
  const disconnected = new Cancellation();
  const onClose = () => disconnected.abort();
  let admission: Admission<R>;
  res.on("close", onClose);
  try {
    admission = await admit(guard, exchange, disconnected);
  } finally {
    res.off("close", onClose);
  }
  if (admission.is !== "claimed") {
    return admission;
  }
  const { execution } = admission;
  if (isDisconnected(res) || res.writableEnded) {
    await execution.notStarted("client disconnected before the handler started");
    return { is: "disconnected" };
  }
  let attachLate: (() => void) | undefined;
  let timeouts = 0;
  const watch = new TimeoutWatch();
  const listener: CaptureListener = {
    onResponse: (response) =>
      execution.onResponse(response, {
        isRequestTruncated:
          isReadAhead && req.destroyed && !req.readableEnded && response.status >= 400 && !execution.isOverrun,
        isFromHandler: currentRequest.getStore() === req,
        ignoresTimeout: watch.isInHandler && timeouts === watch.idleEvents,
      }),
    onAbort: (handlerStopped) => execution.onAbort(handlerStopped),
  };
  const capture = new ResponseCapture(
    res,
    { limit: options.maxResponse, baseline: exchange.baseline ?? [] },
    {
      onAbort: listener.onAbort,
      onResponse: (response) => {
        const verdict = listener.onResponse(response);
        const restore = deferDestroy(req, res);
        verdict.then(restore, restore);
        return verdict;
      },
      onSent: () => execution.isOverrun && attachLate?.(),
    },
  );
  running.set(req, {
    execution,
    capture,
    watch,
    timedOut(onAttach) {
      timeouts += 1;
      execution.timedOut();
      const late = new LateResponse(res, capture.options, listener);
      attachLate = () => {
        late.attach();
        onAttach?.(late);
      };
    },
  });
  watch.start(req, res, exchange.onTimeout ?? (() => timedOut(req)));
  return { is: "claimed", handle: execution.handle };
}

/**
 * Express destroys `req.socket` after an error that follows the response, which is still being stored at that point.
 * Postpones that until the response is sent. Returns a function that restores the socket.
 */
function deferDestroy(req: IncomingMessage, res: ServerResponse): () => void {
  const { socket } = req;
  if (!socket || req.httpVersionMajor !== 1) {
    return () => {};
  }
  const destroy = (error?: Error) => res.once("close", () => socket.destroy(error));
  Reflect.set(
    req,
    "socket",
    new Proxy(socket, { get: (_, name) => (name === "destroy" ? destroy : Reflect.get(socket, name)) }),
  );
  return () => req.socket && Reflect.set(req, "socket", socket);
}

function admit<R>(guard: Guard<R>, exchange: NodeExchange<R>, disconnected: Cancellation): Promise<Admission<R>> {
  const { req } = exchange;
  // Express and Fastify apply their proxy settings to this.
  const { protocol } = exchange.request as { protocol?: string };
  return guard.admit(exchange.request, {
    method: req.method ?? "",
    url: `${protocol ?? "http"}://${req.headers.host ?? req.headers[":authority"]}${exchange.target}`,
    isRouted: exchange.isRouted,
    header: (name) => requestHeader(req, name),
    outer: running.get(req)?.execution,
    operation: operationOf(req.method ?? "", exchange.target),
    content: () => exchange.content ?? contentOf(exchange, guard.options.maxBody),
    signal: disconnected,
  });
}

/** The request's execution, if any layer of the middleware has claimed it. */
export function executionOf(req: IncomingMessage): ActiveRequest["execution"] | undefined {
  return running.get(req)?.execution;
}

/** Calls a handler, which runs until `work` or else its returned promise settles. */
export function callHandler(req: IncomingMessage, handler: () => unknown, work?: Promise<unknown>): unknown {
  executionOf(req)?.enter();
  const result = currentRequest.run(req, callNext, req, handler);
  const end = work ?? result;
  if (end instanceof Promise) {
    executionOf(req)?.trackHandler(end);
  }
  return result;
}

/** Calls a handler or the rest of a middleware chain, whose failures are then not taken for a timeout's. */
export function callNext(req: IncomingMessage, next: () => unknown): unknown {
  const watch = running.get(req)?.watch;
  return watch ? watch.run(next) : next();
}

/** Records an error that follows a timeout's response, unless it may be the timeout's own. */
export function failedLate(req: IncomingMessage, error: unknown): void {
  const run = running.get(req);
  if (run?.watch?.isInHandler) {
    run.execution.failedLate(error);
  }
}

/** Records a timeout before the framework writes its response. `onAttach` is called once that is sent. */
export function timedOut(req: IncomingMessage, onAttach?: (late: LateResponse) => void): void {
  running.get(req)?.timedOut(onAttach);
}

/** Records a handler error before the framework writes its error response. */
export function handlerFailed(req: IncomingMessage, error: unknown): void {
  const run = running.get(req);
  run?.execution.failed(error);
  run?.capture.failed();
}

/** Sends a response, merged with the headers already set. */
export function sendResponse(res: ServerResponse, response: StoredResponse): void {
  if (!isDisconnected(res)) {
    const body = prepare(res, response);
    res.end(body);
  }
}

/** Discards what the framework writes, and sends `response` when it ends. */
export function replaceResponse(res: ServerResponse, response: StoredResponse, baseline: readonly HeaderLine[]): void {
  const listener = { onResponse: async () => response, onAbort: () => undefined };
  new ResponseCapture(res, { limit: Number.POSITIVE_INFINITY, baseline }, listener);
}

function isDisconnected(res: ServerResponse): boolean {
  return res.destroyed || res.socket?.destroyed === true;
}
