import type { StoredResponse } from "../types.js";
import { shared } from "../util/copies.js";
import { BodyAborted, BodyConsumed, BodyTooLarge } from "./body.js";
import { ORPHAN_TIMEOUT, type Verdict } from "./capture.js";
import type { Execution, OuterExecution } from "./execution.js";
import { isResponse, responseHeaders } from "./fetch-response.js";
import { type Content, ContentReader, operationOf } from "./fingerprint.js";
import type { Guard, IncomingRequest } from "./guard.js";
import { changedHeaders, type HeaderLine, hasContent } from "./headers.js";
import type { IdempotencyHandle } from "./options.js";

/** A request to a fetch-style handler. */
export interface FetchExchange<R> extends Pick<IncomingRequest, "isRouted"> {
  /** What the option functions receive. */
  readonly request: R;
  readonly raw: Request;
  /** The handler's further arguments. */
  readonly args?: readonly unknown[];
  /** Response headers set by earlier middleware. They are sent with every response and not stored. */
  readonly baseline?: readonly HeaderLine[];
  /** Recovers a body that earlier middleware has read. */
  cachedBody?(): Promise<Response>;
  /** Runs the handler. Reports errors and timeouts to `execution`, which is set if this layer holds the claim. */
  run(execution?: Execution<R>): Promise<Response>;
}

/** The claim of each protected request. */
export const handles = shared("fetchHandles", new WeakMap<object, IdempotencyHandle>());
/** Set only while the handler runs: a later call with the same `Request` is a retry, not an inner layer. */
const executions = shared("fetchExecutions", new WeakMap<object, OuterExecution>());
const FROM_HANDLER = { isRequestTruncated: false, isFromHandler: true };
/** "Client closed request". Only access logs see it. */
const CLIENT_GONE = 499;

/** The request's execution, if a layer of the middleware has claimed it and is running its handler. */
export function fetchExecutionOf(request: object, raw: Request): OuterExecution | undefined {
  return executions.get(request) ?? executions.get(raw);
}

/** Runs a fetch-style handler under a claim, or responds in its place. */
export async function protectFetch<R extends object>(guard: Guard<R>, exchange: FetchExchange<R>): Promise<Response> {
  const { request, raw, baseline = [] } = exchange;
  const { pathname, search } = new URL(raw.url);
  const admission = await guard.admit(request, {
    method: raw.method,
    url: raw.url,
    isRouted: exchange.isRouted,
    operation: operationOf(raw.method, pathname + search),
    header: (name) => [raw.headers.get(name) ?? []].flat(),
    content: () => readContent(exchange, guard.options.maxBody),
    signal: raw.signal,
    scopeArgs: exchange.args,
    outer: fetchExecutionOf(request, raw),
  });
  switch (admission.is) {
    case "unprotected":
      return await exchange.run();
    case "respond":
      return toResponse(admission.response, baseline);
    case "disconnected":
      return new Response(null, { status: CLIENT_GONE });
  }
  const { execution } = admission;
  executions.set(request, execution).set(raw, execution);
  handles.set(request, execution.handle).set(raw, execution.handle);
  try {
    const response = await exchange.run(execution);
    if (!isResponse(response) || response.type === "error") {
      throw new TypeError("the handler must return a Response");
    }
    return await capture(response, execution, exchange, guard.options.maxResponse);
  } catch (error) {
    execution.failed(error);
    const verdict = await execution.onResponse({ status: 500, headers: [], body: undefined }, FROM_HANDLER);
    if (verdict !== "send") {
      return toResponse(verdict, baseline);
    }
    throw error;
  } finally {
    executions.delete(request);
    executions.delete(raw);
  }
}

async function readContent<R>({ raw, cachedBody }: FetchExchange<R>, limit: number): Promise<Content> {
  const source = raw.bodyUsed ? await cachedBody?.().catch(() => undefined) : raw.clone();
  if (source === undefined) {
    throw new BodyConsumed();
  }
  const { chunks, rest } = await readUpTo(source.body, limit).catch((cause: unknown) => {
    throw raw.signal.aborted ? new BodyAborted("request aborted by the client", { cause }) : cause;
  });
  if (rest !== undefined) {
    throw new BodyTooLarge(`the body is larger than ${limit} bytes`);
  }
  const reader = new ContentReader(source.headers.get("content-type") ?? raw.headers.get("content-type") ?? "");
  for (const chunk of chunks) {
    reader.feed(chunk);
  }
  return reader.content();
}

type Reader = ReadableStreamDefaultReader<Uint8Array>;

/** Buffers a stream. `rest` is set if it is longer than the limit. */
async function readUpTo(stream: ReadableStream | null, limit: number): Promise<{ chunks: Buffer[]; rest?: Reader }> {
  const reader: Reader | undefined = stream?.getReader();
  const chunks: Buffer[] = [];
  for (let size = 0; size <= limit;) {
    const chunk = reader && (await nextChunk(reader));
    if (chunk === undefined) {
      return { chunks };
    }
    chunks.push(chunk);
    size += chunk.length;
  }
  return { chunks, rest: reader };
}

/** A copy of the next non-empty chunk, as the producer may reuse its buffer. */
async function nextChunk(reader: Reader): Promise<Buffer | undefined> {
  for (;;) {
    const { done, value } = await reader.read();
    if (done || value.length !== 0) {
      return done ? undefined : Buffer.from(value);
    }
  }
}

async function capture<R>(
  response: Response,
  execution: Execution<R>,
  { raw, baseline = [] }: FetchExchange<R>,
  limit: number,
): Promise<Response> {
  const { status, statusText } = response;
  const headers = responseHeaders(response);
  const init = { status, statusText, headers };
  const store = (body?: Buffer) =>
    execution.onResponse({ status, headers: changedHeaders(baseline, headers), body }, FROM_HANDLER);
  const { chunks, rest } = await readUpTo(response.body, limit);
  const body = Buffer.concat(chunks);
  if (rest !== undefined) {
    return new Response(passThrough(body, rest, raw.signal, { store, abort: () => execution.onAbort(true) }), init);
  }
  const verdict = await store(body);
  return verdict === "send" ? new Response(body.length === 0 ? null : body, init) : toResponse(verdict, baseline);
}

/** Streams a body that is too large to store, holding back its last byte until the claim is completed. */
function passThrough(
  start: Buffer,
  rest: Reader,
  disconnected: AbortSignal,
  claim: { store(): Promise<Verdict>; abort(): void },
): ReadableStream<Uint8Array> {
  let held = start;
  let outcome: Promise<unknown> | undefined;
  const settle = (how: () => unknown) => {
    clearTimeout(idle);
    outcome ??= Promise.resolve(how());
    return outcome;
  };
  // The work is done even if nobody reads the response to its end.
  const complete = () => settle(claim.store);
  const idle = setTimeout(complete, ORPHAN_TIMEOUT).unref();
  disconnected.addEventListener("abort", complete);
  if (disconnected.aborted) {
    void complete();
  }
  return new ReadableStream({
    async pull(controller) {
      idle.refresh();
      const chunk = await nextChunk(rest).catch((error: unknown) => {
        void settle(claim.abort);
        throw error;
      });
      if (chunk !== undefined) {
        controller.enqueue(Buffer.concat([held, chunk.subarray(0, -1)]));
        held = chunk.subarray(-1);
      } else if ((await complete()) === "send") {
        controller.enqueue(held);
        controller.close();
      } else {
        throw new Error("the idempotency key could not be completed, so the response was aborted");
      }
    },
    async cancel(reason) {
      await Promise.all([complete(), rest.cancel(reason)]);
    },
  });
}

function toResponse({ status, headers, body }: StoredResponse, baseline: readonly HeaderLine[]): Response {
  const replaced = new Set(headers.map(([name]) => name.toLowerCase()));
  const lines = [...baseline.filter(([name]) => !replaced.has(name)), ...headers];
  return new Response(hasContent(status) && body.length > 0 ? body : null, {
    status,
    headers: lines.map(([name, value]) => [name, value]),
  });
}
