import type { OutgoingHttpHeader, ServerResponse } from "node:http";
import type { Readable } from "node:stream";
import type { StoredResponse } from "../types.js";
import { type HeaderLine, hasContent, lines, linesOf, setLines, setSince } from "./headers.js";
import { Mask } from "./property-mask.js";

/** What a handler has written, by whatever method. */
export interface Written {
  readonly status: number;
  /** Those that were set since the capture began, a line for each value. */
  readonly headers: readonly HeaderLine[];
  /** Undefined where it outgrew the limit. */
  readonly body: Buffer | undefined;
}

/** What becomes of a response that was written: it is sent, or another is in its place. */
export type Verdict = "send" | StoredResponse;

/** Who decides about a response. */
export interface Judge {
  /** The handler has written it all. Never rejects. */
  written(response: Written): Promise<Verdict>;
  /** No more will be written, though the response is not whole. `isOver` says that the handler is taken to have stopped. */
  cutOff(isOver: boolean): void;
}

/** How a response is captured. */
export interface CaptureOptions {
  /** The largest body that is held back, in bytes. */
  limit: number;
  /** The headers that others have set before, where they are not on the response yet. */
  baseline?: readonly HeaderLine[];
}

/** Of what is passed on as it is written, so much at most is held back to the end. */
const HELD_BACK = 1024;
/** A handler that is not done so long after its client went away, or somebody else answered, is taken to have stopped. */
export const LONGEST_UNHEARD = 10 * 60_000;
/** As a response looks whose client is there, and hears nothing yet. */
const OPEN = { destroyed: false, _closed: false, writableFinished: false };
/** As it looks once its head is written. `_header` is what Node's own methods go by. */
const HEAD_WRITTEN = { headersSent: true, _header: "written" };
/** As it looks once it is ended. */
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
 * Holds back what is written to a response until it is whole and somebody has decided about it.
 *
 * It stands in for the response's own `writeHead`, `write`, `end`, `flushHeaders`, `destroy` and `emit`, below whatever a framework or
 * a handler calls, and below what middleware that is mounted further in puts in their place. The first byte of a response goes out
 * after the decision; one that outgrows the limit is passed on from then on, but for its end.
 */
export class Capture {
  readonly #res: ServerResponse;
  readonly #judge: Judge;
  readonly #limit: number;
  readonly #before: readonly HeaderLine[];
  readonly #own: Pick<ServerResponse, "writeHead" | "write" | "end" | "flushHeaders" | "destroy" | "emit">;
  readonly #masks: Mask[];
  #phase: "open" | "holding" | "passing" | "deciding" | "over" = "open";
  #hasPassedOn = false;
  #isGone = false;
  #isStopped = false;
  #piped: Readable | undefined;
  #head: Head | undefined;
  #chunks: Buffer[] = [];
  #size = 0;
  #stopped: NodeJS.Timeout | undefined;

  constructor(res: ServerResponse, options: CaptureOptions, judge: Judge) {
    this.#res = res;
    this.#judge = judge;
    this.#limit = options.limit;
    this.#before = [...linesOf(res), ...(options.baseline ?? [])];
    const { writeHead, write, end, flushHeaders, destroy, emit } = res;
    this.#own = { writeHead, write, end, flushHeaders, destroy, emit };
    this.#masks = [new Mask(res, OPEN)];
    this.#standIn();
  }

  /** The handler failed. Where it has begun to write, nobody can answer in its place: it will write no more. */
  failed(): void {
    this.#isStopped = this.#head !== undefined;
    if (this.#isStopped && this.#isGone) {
      this.#cutOff();
    }
  }

  #standIn(): void {
    const res = this.#res;
    const own = this.#own;
    res.writeHead = ((...args: Parameters<ServerResponse["writeHead"]>) => {
      if (this.#phase === "over") {
        return own.writeHead.apply(res, args);
      }
      this.#writeHead(...(args as unknown as [number, unknown?, unknown?]));
      return res;
    }) as ServerResponse["writeHead"];
    res.flushHeaders = () => {
      if (this.#phase === "over") {
        own.flushHeaders.call(res);
      } else {
        this.#needHead();
      }
    };
    res.write = ((...args: unknown[]) => {
      if (this.#phase === "over") {
        return Reflect.apply(own.write, res, args);
      }
      const [chunk, encoding, callback] = writing(args);
      return this.#write(chunk, encoding, callback);
    }) as ServerResponse["write"];
    res.end = ((...args: unknown[]) => {
      if (this.#phase === "over") {
        return Reflect.apply(own.end, res, args);
      }
      const [chunk, encoding, callback] = writing(args);
      this.#end(chunk, encoding, callback);
      return res;
    }) as ServerResponse["end"];
    res.destroy = (error?: Error) => {
      const isEarly = this.#phase !== "over" && this.#phase !== "deciding";
      this.#unmask();
      own.destroy.call(res, error);
      if (isEarly) {
        this.#cutOff();
      }
      return res;
    };
    res.emit = ((event: string, ...args: unknown[]) => {
      if (event === "close" && this.#phase !== "over") {
        this.#gone();
        if (!this.#hasPassedOn) {
          // The handler goes on, and so must whatever it pipes: they hear of it when all is over.
          return true;
        }
      }
      if (event === "pipe") {
        this.#isPiped(args[0] as Readable);
      }
      const wasHeard = Reflect.apply(own.emit, res, [event, ...args]);
      if (event === "unpipe" && this.#isGone && this.#phase === "passing") {
        // What was piped here stopped as the client went away.
        this.#cutOff();
      }
      return wasHeard;
    }) as ServerResponse["emit"];
  }

  #writeHead(statusCode: number, ...rest: [unknown?, unknown?]): void {
    if (this.#head !== undefined) {
      throw failure("ERR_HTTP_HEADERS_SENT", "Cannot write headers after they are sent to the client", Error);
    }
    const status = statusCode | 0;
    if (status < 100 || status > 999) {
      throw failure("ERR_HTTP_INVALID_STATUS_CODE", `Invalid status code: ${statusCode}`, RangeError);
    }
    const [reason, headers] = typeof rest[0] === "string" ? rest : [undefined, rest[1] ?? rest[0]];
    if (reason !== undefined) {
      this.#res.statusMessage = reason as string;
    }
    this.#res.statusCode = status;
    setLines(this.#res, headLines(headers));
    this.#headIsWritten();
  }

  #headIsWritten(): Head {
    const { statusCode: status, statusMessage: message } = this.#res;
    const headers = setSince(this.#before, linesOf(this.#res));
    this.#head = { status, message, headers, hasBody: hasContent(status) && this.#res.req.method !== "HEAD" };
    if (this.#phase === "open") {
      this.#phase = "holding";
    }
    this.#masks.push(new Mask(this.#res, HEAD_WRITTEN));
    return this.#head;
  }

  /** Writes the head, by way of whatever further in wants to have a word before. */
  #needHead(): Head {
    if (this.#head === undefined) {
      this.#res.writeHead(this.#res.statusCode);
    }
    return this.#head ?? this.#headIsWritten();
  }

  #write(chunk: Chunk | undefined, encoding: BufferEncoding | undefined, callback: Callback | undefined): boolean {
    const bytes = bytesOf(chunk, encoding);
    if (this.#phase === "deciding") {
      this.#failWrite(failure("ERR_STREAM_WRITE_AFTER_END", "write after end", Error), callback);
      return false;
    }
    if (!this.#needHead().hasBody) {
      later(callback);
      return true;
    }
    if (this.#phase === "holding" && this.#size + bytes.length > this.#limit) {
      this.#passOn();
    }
    if (this.#phase === "passing") {
      return this.#forward(bytes, callback);
    }
    // A copy, as whoever was called back may use its buffer again.
    this.#chunks.push(Buffer.from(bytes));
    this.#size += bytes.length;
    later(callback);
    return true;
  }

  #end(chunk: Chunk | undefined, encoding: BufferEncoding | undefined, callback: Callback | undefined): void {
    if (this.#phase === "deciding") {
      if (chunk !== undefined) {
        this.#failWrite(failure("ERR_STREAM_WRITE_AFTER_END", "write after end", Error), callback);
      } else if (callback !== undefined) {
        this.#res.once("finish", callback);
      }
      return;
    }
    if (chunk !== undefined) {
      this.#write(chunk, encoding, undefined);
    }
    const { status, headers } = this.#needHead();
    if (callback !== undefined) {
      this.#res.once("finish", callback);
    }
    this.#phase = "deciding";
    this.#masks.push(new Mask(this.#res, ENDED));
    clearTimeout(this.#stopped);
    const body = this.#hasPassedOn ? undefined : Buffer.concat(this.#chunks);
    this.#judge
      .written({ status, headers, body })
      .then((verdict) => this.#release(verdict))
      // What middleware further out does when the head is written at last may throw.
      .catch((error: Error) => this.#own.destroy.call(this.#res, error));
  }

  /** From here on the response goes out as it is written. */
  #passOn(): void {
    this.#phase = "passing";
    this.#hasPassedOn = true;
    this.#unmask();
    this.#keepStatus();
    Reflect.apply(this.#own.writeHead, this.#res, [this.#res.statusCode]);
    const held = this.#chunks;
    this.#chunks = [];
    for (const chunk of held) {
      this.#forward(chunk, undefined);
    }
    if (this.#isGone) {
      Reflect.apply(this.#own.emit, this.#res, ["close"]);
    }
  }

  /** Writes what was held back, and this but for its end. Says whether more is wanted at once, as `write` does. */
  #forward(bytes: Uint8Array, callback: Callback | undefined): boolean {
    if (this.#isGone) {
      // Nobody reads it, and the handler is to come to its end all the same.
      later(callback);
      return true;
    }
    const { write } = this.#own;
    const cut = Math.max(0, bytes.length - HELD_BACK);
    const ready = [...this.#chunks, bytes.subarray(0, cut)].filter(({ length }) => length > 0);
    this.#chunks = [Buffer.from(bytes.subarray(cut))];
    if (ready.length === 0) {
      later(callback);
      return true;
    }
    // One call back for all of it: with the last part that is written now, as the rest waits for what comes next.
    return ready.reduce<boolean>(
      (_, part, at) => Reflect.apply(write, this.#res, [part, at === ready.length - 1 ? callback : undefined]),
      true,
    );
  }

  #release(verdict: Verdict): void {
    const res = this.#res;
    const own = this.#own;
    this.#phase = "over";
    this.#unmask();
    if (this.#hasPassedOn) {
      if (verdict === "send") {
        Reflect.apply(own.end, res, [Buffer.concat(this.#chunks)]);
      } else {
        // Its head is with the client, which must not take it for whole.
        own.destroy.call(res);
      }
    } else {
      const body = verdict === "send" ? this.#sendable() : substitute(res, verdict, this.#before);
      Reflect.apply(own.writeHead, res, [res.statusCode]);
      Reflect.apply(own.end, res, [body]);
      if (this.#isGone) {
        Reflect.apply(own.emit, res, ["close"]);
      }
    }
    this.#chunks = [];
  }

  /** Whoever sets another status after the head was written would find it on its way already. */
  #keepStatus(): void {
    const res = this.#res;
    const { status, message } = this.#head ?? { status: res.statusCode, message: res.statusMessage };
    res.statusCode = status;
    // Of HTTP/2 it is always empty, and setting it is a warning.
    if (res.statusMessage !== message) {
      res.statusMessage = message;
    }
  }

  #sendable(): Buffer {
    this.#keepStatus();
    const res = this.#res;
    const body = Buffer.concat(this.#chunks);
    const isFramed = ["content-length", "transfer-encoding", "trailer"].some((name) => res.hasHeader(name));
    const { _trailer: trailers } = res as { _trailer?: string };
    if (this.#head?.hasBody && !isFramed && !trailers) {
      res.setHeader("Content-Length", body.length);
    }
    return body;
  }

  #gone(): void {
    this.#isGone = true;
    if (this.#phase === "deciding") {
      return;
    }
    if (this.#isStopped) {
      // It was broken off here, not there.
      this.#isGone = false;
      this.#cutOff();
      return;
    }
    if (!this.#hasPassedOn) {
      // To many, a response whose socket is closed is a finished one, and what is piped to it is to be stopped.
      const { req } = this.#res;
      this.#masks.push(new Mask(this.#res, { socket: null, req: Object.create(req, { socket: { value: null } }) }));
    }
    if (hasStopped(this.#piped)) {
      this.#cutOff();
      return;
    }
    if (this.#hasPassedOn) {
      // A handler that waits for the client to read on would wait for ever.
      process.nextTick(() => Reflect.apply(this.#own.emit, this.#res, ["drain"]));
    }
    this.#stopped = setTimeout(() => this.#cutOff(true), LONGEST_UNHEARD);
    this.#stopped.unref();
  }

  /** What is piped here is all that will be written. */
  #isPiped(source: Readable): void {
    this.#piped = source;
    source.once("close", () => {
      if (this.#isGone && hasStopped(source)) {
        this.#cutOff();
      }
    });
  }

  /** No whole response will be written. */
  #cutOff(isOver = false): void {
    if (this.#phase === "deciding" || this.#phase === "over") {
      return;
    }
    clearTimeout(this.#stopped);
    this.#phase = "over";
    this.#unmask();
    this.#chunks = [];
    if (this.#isGone && (this.#hasPassedOn || this.#piped !== undefined)) {
      // There was an answer, and nobody left to hear all of it.
      const { status, headers } = this.#head ?? { status: this.#res.statusCode, headers: linesOf(this.#res) };
      void this.#judge.written({ status, headers, body: undefined });
    } else {
      this.#judge.cutOff(isOver);
    }
    if (this.#isGone && !this.#hasPassedOn) {
      Reflect.apply(this.#own.emit, this.#res, ["close"]);
    }
  }

  #failWrite(error: Error, callback: Callback | undefined): void {
    process.nextTick(() => {
      callback?.(error);
      Reflect.apply(this.#own.emit, this.#res, ["error", error]);
    });
  }

  /** Shows the response as it is. */
  #unmask(): void {
    for (const mask of this.#masks.splice(0).reverse()) {
      mask.lift();
    }
  }
}

/** Puts another response in the place of whatever is set on this one, but for what others had set before. Says its body. */
export function substitute(res: ServerResponse, response: StoredResponse, before: readonly HeaderLine[]): Buffer {
  for (const name of res.getHeaderNames()) {
    res.removeHeader(name);
  }
  setLines(res, before);
  return prepare(res, response);
}

/** Sets status and headers of a response, over what is set already. Says its body. */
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

/** The headers that were given to `writeHead`: an object, names and values in turn, or pairs of them. */
function headLines(headers: unknown): HeaderLine[] {
  if (headers === undefined || headers === null) {
    return [];
  }
  if (!Array.isArray(headers)) {
    return Object.entries(headers as Record<string, OutgoingHttpHeader>).flatMap(([name, value]) => lines(name, value));
  }
  if (Array.isArray(headers[0])) {
    return (headers as [string, OutgoingHttpHeader][]).flatMap(([name, value]) => lines(name, value));
  }
  if (headers.length % 2 !== 0) {
    throw failure("ERR_INVALID_ARG_VALUE", "The argument 'headers' is invalid: a name without a value", TypeError);
  }
  return headers.flatMap((name, at) => (at % 2 === 0 ? lines(String(name), headers[at + 1]) : []));
}

/** The arguments of `write` and `end`, each in its place. */
function writing(args: unknown[]): [Chunk | undefined, BufferEncoding | undefined, Callback | undefined] {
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
    throw failure("ERR_STREAM_NULL_VALUES", "May not write null values to stream", TypeError);
  }
  throw failure(
    "ERR_INVALID_ARG_TYPE",
    'The "chunk" argument must be of type string or an instance of Buffer or Uint8Array.',
    TypeError,
  );
}

/** An error as Node itself throws it here. */
function failure(code: string, message: string, type: ErrorConstructor): Error {
  return Object.assign(new type(message), { code });
}

/** Whether a stream that is piped somewhere ended before it was through. */
function hasStopped(source: Readable | undefined): boolean {
  return source?.destroyed === true && !source.readableEnded;
}

function later(callback: Callback | undefined): void {
  if (callback !== undefined) {
    process.nextTick(callback);
  }
}
