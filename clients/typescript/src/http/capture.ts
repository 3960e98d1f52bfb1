import type { OutgoingHttpHeader, ServerResponse } from "node:http";
import type { Readable } from "node:stream";
import type { StoredResponse } from "../types.js";
import { changedHeaders, type HeaderLine, hasContent, lines, linesOf, setLines, valuesOf } from "./headers.js";
import { PropertyMask } from "./property-mask.js";

/** The response that a handler wrote. */
export interface CapturedResponse {
  readonly status: number;
  /** Headers set since the capture began, one entry per value. */
  readonly headers: readonly HeaderLine[];
  /** Undefined if the body exceeded the limit. */
  readonly body: Buffer | undefined;
}

/** Either send the captured response, or send this replacement. */
export type Verdict = "send" | StoredResponse;

export interface CaptureListener {
  /** Called when the handler ends the response. Never rejects. */
  onResponse(response: CapturedResponse): Promise<Verdict>;
  /** Called if the response will never be finished. `handlerStopped` means that the handler is presumed dead. */
  onAbort(handlerStopped: boolean): void;
  /** Called once a buffered response has been sent. */
  onSent?(): void;
}

export interface CaptureOptions {
  /** The maximum body size to buffer, in bytes. */
  limit: number;
  /** Headers from earlier middleware that the framework has not yet set on the response. */
  baseline?: readonly HeaderLine[];
}

/** The maximum tail of a streamed response that is withheld until the verdict. */
const TAIL_BYTES = 1024;
/** A handler is presumed dead this long after its client disconnected or other code responded. */
export const ORPHAN_TIMEOUT = 10 * 60_000;
/** Makes a response look connected and unsent. */
const OPEN = { destroyed: false, closed: false, _closed: false, writableFinished: false };
/** Makes the headers look sent. Node's own methods check `_header`. */
const HEAD_WRITTEN = { headersSent: true, _header: "written" };
/** Makes a response look ended. */
const ENDED = { finished: true, writableEnded: true };

interface Head {
  readonly status: number;
  readonly message: string;
  readonly headers: readonly HeaderLine[];
  readonly hasBody: boolean;
}

type Callback = (error?: Error | null) => void;
type Chunk = Uint8Array | string;

/**
 * Buffers a response until it is complete and the listener has returned a verdict.
 *
 * Patches `writeHead`, `write`, `end`, `flushHeaders`, `destroy` and `emit`, beneath the framework and any later
 * middleware. A response that exceeds the limit is streamed instead, with only its tail withheld.
 */
export class ResponseCapture {
  readonly #res: ServerResponse;
  readonly #listener: CaptureListener;
  readonly #limit: number;
  readonly #baseline: readonly HeaderLine[];
  readonly #original: Pick<ServerResponse, "writeHead" | "write" | "end" | "flushHeaders" | "destroy" | "emit">;
  readonly #masks: PropertyMask[];
  /** Events of a disconnect that are withheld until the capture ends. */
  readonly #delayedEvents: string[] = [];
  #phase: "open" | "buffering" | "streaming" | "deciding" | "done" = "open";
  #isStreaming = false;
  #isDisconnected = false;
  #isStopped = false;
  #piped: Readable | undefined;
  #head: Head | undefined;
  #chunks: Buffer[] = [];
  #size = 0;
  #orphanTimer: NodeJS.Timeout | undefined;

  constructor(res: ServerResponse, options: CaptureOptions, listener: CaptureListener) {
    this.#res = res;
    this.#listener = listener;
    this.#limit = options.limit;
    // First, because it turns `res` into a V8 dictionary. Until then, Express gives each response a unique hidden class,
    // which makes every property access miss the inline cache.
    this.#masks = [new PropertyMask(res, OPEN)];
    const { baseline = [] } = options;
    // Fastify's headers include those of `res`.
    this.#baseline = linesOf(res)
      .filter(([name]) => valuesOf(baseline, name.toLowerCase()).length === 0)
      .concat(baseline);
    const { writeHead, write, end, flushHeaders, destroy, emit } = res;
    this.#original = { writeHead, write, end, flushHeaders, destroy, emit };
    this.#intercept();
  }

  /** The options for capturing another response to the same request. */
  get options(): CaptureOptions {
    return { limit: this.#limit, baseline: this.#baseline };
  }

  /** Records a handler error. If the headers were already written, no error response can follow. */
  failed(): void {
    this.#isStopped = this.#head !== undefined;
    if (this.#isStopped && this.#isDisconnected) {
      this.#abort();
    }
  }

  #intercept(): void {
    const res = this.#res;
    const original = this.#original;
    res.writeHead = ((...args: Parameters<ServerResponse["writeHead"]>) => {
      if (this.#phase === "done") {
        return original.writeHead.apply(res, args);
      }
      this.#writeHead(...(args as unknown as [number, unknown?, unknown?]));
      return res;
    }) as ServerResponse["writeHead"];
    res.flushHeaders = () => {
      if (this.#phase === "done") {
        original.flushHeaders.call(res);
      } else {
        this.#ensureHead();
      }
    };
    res.write = ((...args: unknown[]) => {
      if (this.#phase === "done") {
        return Reflect.apply(original.write, res, args);
      }
      const [chunk, encoding, callback] = parseWriteArgs(args);
      return this.#write(chunk, encoding, callback);
    }) as ServerResponse["write"];
    res.end = ((...args: unknown[]) => {
      if (this.#phase === "done") {
        return Reflect.apply(original.end, res, args);
      }
      const [chunk, encoding, callback] = parseWriteArgs(args);
      this.#end(chunk, encoding, callback);
      return res;
    }) as ServerResponse["end"];
    res.destroy = (error?: Error) => {
      const isEarly = this.#phase !== "done" && this.#phase !== "deciding";
      this.#unmask();
      original.destroy.call(res, error);
      if (isEarly) {
        this.#abort();
      }
      return res;
    };
    res.emit = ((event: string, ...args: unknown[]) => {
      // Delay a disconnect, so that the handler and its pipes keep running. In HTTP/2, it begins with "finish".
      const isDelayed = (event === "close" || event === "finish") && this.#phase !== "done" && !this.#isStreaming;
      if (isDelayed) {
        this.#delayedEvents.push(event);
      }
      if (event === "close" && this.#phase !== "done") {
        this.#onDisconnect();
      }
      if (isDelayed) {
        return true;
      }
      if (event === "pipe") {
        this.#onPipe(args[0] as Readable);
      }
      const hadListeners = Reflect.apply(original.emit, res, [event, ...args]);
      if (event === "unpipe" && this.#isDisconnected && this.#phase === "streaming") {
        // The disconnect stopped the piped source.
        this.#abort();
      }
      return hadListeners;
    }) as ServerResponse["emit"];
  }

  #writeHead(statusCode: number, ...rest: [unknown?, unknown?]): void {
    if (this.#head !== undefined) {
      throw nodeError("ERR_HTTP_HEADERS_SENT", "Cannot write headers after they are sent to the client", Error);
    }
    const status = statusCode | 0;
    if (status < 100 || status > 999) {
      throw nodeError("ERR_HTTP_INVALID_STATUS_CODE", `Invalid status code: ${statusCode}`, RangeError);
    }
    const [reason, headers] = typeof rest[0] === "string" ? rest : [undefined, rest[1] ?? rest[0]];
    if (reason !== undefined) {
      this.#res.statusMessage = reason as string;
    }
    this.#res.statusCode = status;
    if (headers !== undefined && headers !== null) {
      setLines(this.#res, headLines(headers));
    }
    this.#recordHead();
  }

  #recordHead(): Head {
    const { statusCode: status, statusMessage: message } = this.#res;
    const headers = changedHeaders(this.#baseline, linesOf(this.#res));
    this.#head = { status, message, headers, hasBody: hasContent(status) && this.#res.req.method !== "HEAD" };
    if (this.#phase === "open") {
      this.#phase = "buffering";
    }
    this.#masks.push(new PropertyMask(this.#res, HEAD_WRITTEN));
    return this.#head;
  }

  /** Goes through `res.writeHead`, so that the patches of later middleware run. */
  #ensureHead(): Head {
    if (this.#head === undefined) {
      this.#res.writeHead(this.#res.statusCode);
    }
    return this.#head ?? this.#recordHead();
  }

  #write(chunk: Chunk | undefined, encoding: BufferEncoding | undefined, callback: Callback | undefined): boolean {
    const bytes = bytesOf(chunk, encoding);
    if (this.#phase === "deciding") {
      this.#failWrite(nodeError("ERR_STREAM_WRITE_AFTER_END", "write after end", Error), callback);
      return false;
    }
    if (!this.#ensureHead().hasBody) {
      later(callback);
      return true;
    }
    if (this.#phase === "buffering" && this.#size + bytes.length > this.#limit) {
      this.#startStreaming();
    }
    if (this.#phase === "streaming") {
      return this.#forward(bytes, callback);
    }
    // Copy, because the writer may reuse its buffer after the callback.
    this.#chunks.push(Buffer.from(bytes));
    this.#size += bytes.length;
    later(callback);
    return true;
  }

  #end(chunk: Chunk | undefined, encoding: BufferEncoding | undefined, callback: Callback | undefined): void {
    if (this.#phase === "deciding") {
      if (chunk !== undefined) {
        this.#failWrite(nodeError("ERR_STREAM_WRITE_AFTER_END", "write after end", Error), callback);
      } else if (callback !== undefined) {
        this.#res.once("finish", callback);
      }
      return;
    }
    if (chunk !== undefined) {
      this.#write(chunk, encoding, undefined);
    }
    const { status, headers } = this.#ensureHead();
    if (callback !== undefined) {
      this.#res.once("finish", callback);
    }
    this.#phase = "deciding";
    this.#masks.push(new PropertyMask(this.#res, ENDED));
    clearTimeout(this.#orphanTimer);
    const body = this.#isStreaming ? undefined : Buffer.concat(this.#chunks);
    this.#listener
      .onResponse({ status, headers, body })
      .then((verdict) => this.#release(verdict))
      // The `writeHead` patches of earlier middleware may throw.
      .catch((error: Error) => this.#original.destroy.call(this.#res, error));
  }

  #startStreaming(): void {
    this.#phase = "streaming";
    this.#isStreaming = true;
    this.#unmask();
    this.#restoreStatus();
    Reflect.apply(this.#original.writeHead, this.#res, [this.#res.statusCode]);
    const held = this.#chunks;
    this.#chunks = [];
    for (const chunk of held) {
      this.#forward(chunk, undefined);
    }
    this.#emitDelayed();
  }

  #emitDelayed(): void {
    for (const event of this.#delayedEvents.splice(0)) {
      Reflect.apply(this.#original.emit, this.#res, [event]);
    }
  }

  /** Writes the previous tail and all but the tail of `bytes`. Returns false on backpressure, like `write`. */
  #forward(bytes: Uint8Array, callback: Callback | undefined): boolean {
    if (this.#isDisconnected) {
      // Discard the data, but let the handler finish.
      later(callback);
      return true;
    }
    const { write } = this.#original;
    const cut = Math.max(0, bytes.length - TAIL_BYTES);
    const ready = [...this.#chunks, bytes.subarray(0, cut)].filter(({ length }) => length > 0);
    this.#chunks = [Buffer.from(bytes.subarray(cut))];
    if (ready.length === 0) {
      later(callback);
      return true;
    }
    // Attach the callback to the last part written now, because the tail waits for the next write.
    return ready.reduce<boolean>(
      (_, part, at) => Reflect.apply(write, this.#res, [part, at === ready.length - 1 ? callback : undefined]),
      true,
    );
  }

  #release(verdict: Verdict): void {
    const res = this.#res;
    const original = this.#original;
    this.#phase = "done";
    this.#unmask();
    if (this.#isStreaming) {
      if (verdict === "send") {
        Reflect.apply(original.end, res, [Buffer.concat(this.#chunks)]);
      } else {
        // The headers are already sent. Abort, so that the client does not treat the response as complete.
        original.destroy.call(res);
      }
    } else {
      const body = verdict === "send" ? this.#finalizeBody() : substitute(res, verdict, this.#baseline);
      Reflect.apply(original.writeHead, res, [res.statusCode]);
      Reflect.apply(original.end, res, [body]);
      this.#listener.onSent?.();
      this.#emitDelayed();
    }
    this.#chunks = [];
  }

  /** Undoes status changes made after `writeHead`, which would have no effect without the capture. */
  #restoreStatus(): void {
    const res = this.#res;
    const { status, message } = this.#head ?? { status: res.statusCode, message: res.statusMessage };
    res.statusCode = status;
    // In HTTP/2 the message is always empty, and setting it emits a warning.
    if (res.statusMessage !== message) {
      res.statusMessage = message;
    }
  }

  #finalizeBody(): Buffer {
    this.#restoreStatus();
    const res = this.#res;
    const body = this.#chunks.length === 1 ? (this.#chunks[0] as Buffer) : Buffer.concat(this.#chunks);
    const isFramed = ["content-length", "transfer-encoding", "trailer"].some((name) => res.hasHeader(name));
    const { _trailer: trailers } = res as { _trailer?: string };
    if (this.#head?.hasBody && !isFramed && !trailers) {
      res.setHeader("Content-Length", body.length);
    }
    return body;
  }

  #onDisconnect(): void {
    this.#isDisconnected = true;
    if (this.#phase === "deciding") {
      return;
    }
    if (this.#isStopped) {
      // The application closed the connection, not the client.
      this.#isDisconnected = false;
      this.#abort();
      return;
    }
    if (!this.#isStreaming) {
      // Hide the closed socket or HTTP/2 stream, or libraries would treat the response as finished and stop piping.
      const { req, stream = null } = this.#res as ServerResponse & { stream?: object };
      this.#masks.push(
        new PropertyMask(this.#res, {
          socket: null,
          req: Object.create(req, { socket: { value: null } }),
          stream: Object.create(stream, { closed: { value: false }, destroyed: { value: false } }),
        }),
      );
    }
    if (hasStopped(this.#piped)) {
      this.#abort();
      return;
    }
    if (this.#isStreaming) {
      // Unblock a handler that is waiting on backpressure.
      process.nextTick(() => Reflect.apply(this.#original.emit, this.#res, ["drain"]));
    }
    this.#orphanTimer = setTimeout(() => this.#abort(true), ORPHAN_TIMEOUT);
    this.#orphanTimer.unref();
  }

  /** Assumes that the piped source supplies the rest of the body. */
  #onPipe(source: Readable): void {
    this.#piped = source;
    source.once("close", () => {
      if (this.#isDisconnected && hasStopped(source)) {
        this.#abort();
      }
    });
  }

  /** Ends the capture without a complete response. */
  #abort(handlerStopped = false): void {
    if (this.#phase === "deciding" || this.#phase === "done") {
      return;
    }
    clearTimeout(this.#orphanTimer);
    this.#phase = "done";
    this.#unmask();
    this.#chunks = [];
    if (this.#isDisconnected && (this.#isStreaming || this.#piped !== undefined)) {
      // The handler responded, but the client disconnected before the body ended.
      const { status, headers } = this.#head ?? { status: this.#res.statusCode, headers: linesOf(this.#res) };
      void this.#listener.onResponse({ status, headers, body: undefined });
    } else {
      this.#listener.onAbort(handlerStopped);
    }
    this.#emitDelayed();
  }

  #failWrite(error: Error, callback: Callback | undefined): void {
    process.nextTick(() => {
      callback?.(error);
      Reflect.apply(this.#original.emit, this.#res, ["error", error]);
    });
  }

  #unmask(): void {
    for (const mask of this.#masks.splice(0).reverse()) {
      mask.restore();
    }
  }
}

/** Replaces the status and all headers except `baseline`. Returns the body to send. */
export function substitute(res: ServerResponse, response: StoredResponse, baseline: readonly HeaderLine[]): Buffer {
  for (const name of res.getHeaderNames()) {
    res.removeHeader(name);
  }
  setLines(res, baseline);
  return prepare(res, response);
}

/** Sets the status and merges in the headers. Returns the body to send. */
export function prepare(res: ServerResponse, { status, headers, body }: StoredResponse): Buffer {
  res.statusCode = status;
  if (res.req.httpVersionMajor === 1) {
    res.statusMessage = "";
  }
  setLines(res, headers);
  if (hasContent(status)) {
    res.setHeader("Content-Length", body.length);
  }
  return Buffer.from(body.buffer, body.byteOffset, body.byteLength);
}

/** Normalises the headers argument of `writeHead`: an object, a flat array or an array of pairs. */
function headLines(headers: unknown): HeaderLine[] {
  if (!Array.isArray(headers)) {
    return Object.entries(headers as Record<string, OutgoingHttpHeader>).flatMap(([name, value]) => lines(name, value));
  }
  if (Array.isArray(headers[0])) {
    return (headers as [string, OutgoingHttpHeader][]).flatMap(([name, value]) => lines(name, value));
  }
  if (headers.length % 2 !== 0) {
    throw nodeError("ERR_INVALID_ARG_VALUE", "The argument 'headers' is invalid: a name without a value", TypeError);
  }
  return headers.flatMap((name, at) => (at % 2 === 0 ? lines(String(name), headers[at + 1]) : []));
}

/** Normalises the optional arguments of `write` and `end`. */
function parseWriteArgs(args: unknown[]): [Chunk | undefined, BufferEncoding | undefined, Callback | undefined] {
  const callback = args.find((arg) => typeof arg === "function") as Callback | undefined;
  const [chunk, encoding] = args.filter((arg) => typeof arg !== "function");
  return [(chunk ?? undefined) as Chunk | undefined, (encoding ?? undefined) as BufferEncoding | undefined, callback];
}

function bytesOf(chunk: unknown, encoding: BufferEncoding | undefined): Uint8Array {
  if (typeof chunk === "string") {
    return Buffer.from(chunk, encoding);
  }
  if (chunk instanceof Uint8Array) {
    return chunk;
  }
  if (chunk === undefined) {
    throw nodeError("ERR_STREAM_NULL_VALUES", "May not write null values to stream", TypeError);
  }
  throw nodeError(
    "ERR_INVALID_ARG_TYPE",
    'The "chunk" argument must be of type string or an instance of Buffer or Uint8Array.',
    TypeError,
  );
}

function nodeError(code: string, message: string, type: ErrorConstructor): Error {
  return Object.assign(new type(message), { code });
}

/** Whether a piped source was destroyed before it ended. */
function hasStopped(source: Readable | undefined): boolean {
  return source?.destroyed === true && !source.readableEnded;
}

function later(callback: Callback | undefined): void {
  if (callback !== undefined) {
    process.nextTick(callback);
  }
}
