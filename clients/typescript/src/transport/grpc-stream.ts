/**
 * gRPC directly on `node:http2`. Connect still parses statuses, but the transport of `@connectrpc/connect-node` is not used:
 *
 * - It does not expose the connection of a call. After a timeout, failover must replace exactly that connection.
 * - It uses a write and a dozen promises per message, which dominates the cost of a small pipelined call.
 * - Its session manager has no connect timeout, and can wait forever if a connection ends while it is being verified.
 */
import * as http2 from "node:http2";
import type { DescMethod } from "@bufbuild/protobuf";
import { findTrailerError, validateResponse } from "@connectrpc/connect/protocol-grpc";
import type { ClaimlockError } from "../errors.js";
import { type Connection, type Lane, laneOf } from "./connection.js";
import { isRemoteOutage, toClaimlockError, unreachable } from "./failure.js";
import type { Session } from "./session.js";

/** Fits the largest response that a server can be configured to store. */
export const MAX_MESSAGE = 80 * 1024 * 1024;
/** The largest `grpc-timeout` that can be expressed in milliseconds. */
export const MAX_TIMEOUT = 99_999_999;
/** HTTP statuses with which a proxy reports a temporary failure. */
const PROXY_FAILURES: ReadonlySet<number> = new Set([408, 429, 500, 502, 503, 504]);
/** The gRPC frame header: a compression flag and a four-byte length. */
const PREFIX = 5;
/** Once Node.js has buffered this many bytes, messages stay queued here, where they can still be cancelled. */
const HIGH_WATER_MARK = 1024 * 1024;

export interface GrpcStreamListener {
  /** The server accepted the stream. */
  onOpen(): void;
  onMessage(message: Uint8Array): void;
  /** Called once, last. `failure` is undefined after a clean close. */
  onEnd(failure: ClaimlockError | undefined): void;
}

/** One RPC, as a bidirectional stream of raw messages with batched writes. */
export class GrpcStream {
  /** Set once the request has been sent. */
  session: Session | undefined;
  readonly #connection: Connection;
  /** Dropped at the end, because Node.js retains a stream until the next full garbage collection. */
  #listener: GrpcStreamListener | undefined;
  #stream: http2.ClientHttp2Stream | undefined;
  /** Keyed by request ID. */
  readonly #unsent = new Map<number, Uint8Array>();
  /** Chunks of an incomplete message. */
  #read: Buffer[] = [];
  #bytesRead = 0;
  #bytesNeeded = PREFIX;
  /** The trailers, or the headers of a response without a body. */
  #status: http2.IncomingHttpHeaders | undefined;
  #isClosing = false;
  #isEnded = false;

  constructor(
    connection: Connection,
    method: DescMethod,
    headers: Record<string, string>,
    listener: GrpcStreamListener,
  ) {
    this.#connection = connection;
    this.#listener = listener;
    // The spread comes last: V8 builds a new hidden class for every object that starts with one and then grows.
    void this.#open(laneOf(method), {
      ":method": "POST",
      ":path": `/${method.parent.typeName}/${method.name}`,
      "content-type": "application/grpc+proto",
      te: "trailers",
      ...headers,
    });
  }

  /** Queues a message. Messages queued in the same tick are written as one batch. */
  send(id: number, message: Uint8Array): void {
    // Otherwise a flush is already scheduled, or follows when the stream opens or drains.
    if (this.#unsent.set(id, message).size === 1 && this.#stream !== undefined) {
      process.nextTick(() => this.#flush());
    }
  }

  /** Removes a queued message. Returns false if it was already sent. */
  cancelUnsent(id: number): boolean {
    return this.#unsent.delete(id);
  }

  /** Half-closes the stream, after which the server ends it. */
  close(): void {
    this.#isClosing = true;
    this.#flush();
  }

  /** Reports the end to the listener, and cancels the stream if it is still open. */
  end(failure?: ClaimlockError): void {
    if (!this.#isEnded) {
      this.#isEnded = true;
      this.#unsent.clear();
      this.#read = [];
      // Servers and proxies rate-limit resets, so send none if both sides are done.
      if (this.#status === undefined || !this.#stream?.writableFinished) {
        this.#stream?.close(http2.constants.NGHTTP2_CANCEL);
      }
      // Only the server gives a reason, and it sends GOAWAY if its clients should leave.
      if (failure?.reason === "" && isRemoteOutage(failure)) {
        this.#connection.reportFailure(this.session);
      }
      this.#listener?.onEnd(failure);
      this.#listener = undefined;
    }
  }

  async #open(lane: Lane, headers: http2.OutgoingHttpHeaders): Promise<void> {
    try {
      while (this.#stream === undefined) {
        const session = await (this.#connection.available(lane) ?? this.#connection.session(lane));
        if (this.#isEnded) {
          return;
        }
        this.#stream = session.request(headers);
        this.session = this.#stream && session;
      }
    } catch (error) {
      this.#broke(error);
      return;
    }
    const stream = this.#stream;
    stream.on("response", (header) => this.#guarded(() => this.#onResponse(header)));
    stream.on("data", (chunk: Buffer) => {
      this.session?.recordActivity();
      this.#guarded(() => this.#onData(chunk));
    });
    stream.on("trailers", (trailer) => {
      this.#status = trailer;
    });
    // Never removed: an unhandled "error" event crashes the process.
    const onClose = (error?: Error) => this.#isEnded || this.#onClose(error);
    stream.on("error", onClose).on("end", onClose).on("close", onClose);
    stream.on("drain", () => this.#flush());
    this.#flush();
  }

  #flush(): void {
    const stream = this.#stream;
    if (stream === undefined || this.#isEnded) {
      return;
    }
    while (this.#unsent.size > 0 && stream.writableLength < HIGH_WATER_MARK) {
      stream.write(framed(this.#nextBatch()));
    }
    if (this.#isClosing && this.#unsent.size === 0) {
      stream.end();
    }
  }

  #nextBatch(): Uint8Array[] {
    const messages: Uint8Array[] = [];
    let length = 0;
    for (const [id, message] of this.#unsent) {
      messages.push(message);
      this.#unsent.delete(id);
      length += message.length;
      if (length >= HIGH_WATER_MARK) {
        break;
      }
    }
    return messages;
  }

  #onResponse(header: http2.IncomingHttpHeaders & http2.IncomingHttpStatusHeader): void {
    this.session?.recordActivity();
    const httpStatus = header[":status"] ?? 0;
    if ("grpc-status" in header) {
      this.#status = header;
      this.#onClose();
    } else if (PROXY_FAILURES.has(httpStatus)) {
      this.#broke(`HTTP ${httpStatus}`);
    } else {
      if (httpStatus !== 200 || header["content-type"] !== "application/grpc") {
        validateResponse(httpStatus, webHeaders(header));
      }
      this.#listener?.onOpen();
    }
  }

  #onData(chunk: Buffer): void {
    this.#read.push(chunk);
    this.#bytesRead += chunk.length;
    if (this.#bytesRead < this.#bytesNeeded) {
      return;
    }
    const bytes = this.#read.length === 1 ? chunk : Buffer.concat(this.#read, this.#bytesRead);
    let at = 0;
    for (;;) {
      this.#bytesNeeded = bytes.length - at < PREFIX ? PREFIX : PREFIX + this.#readLength(bytes, at);
      const end = at + this.#bytesNeeded;
      if (end > bytes.length) {
        break;
      }
      this.#listener?.onMessage(bytes.subarray(at + PREFIX, end));
      at = end;
    }
    this.#bytesRead = bytes.length - at;
    this.#read = this.#bytesRead > 0 ? [bytes.subarray(at)] : [];
  }

  #readLength(bytes: Buffer, at: number): number {
    const length = bytes.readUInt32BE(at + 1);
    if (bytes[at] !== 0 || length > MAX_MESSAGE) {
      throw new Error(`cannot read a compressed or oversized message (${length} bytes)`);
    }
    return length;
  }

  #onClose(error?: Error): void {
    this.#guarded(() => {
      const status = this.#status ?? {};
      const failure = status["grpc-status"] === "0" ? undefined : findTrailerError(webHeaders(status));
      if (failure !== undefined) {
        throw failure;
      }
      if (error === undefined && "grpc-status" in status && this.#bytesRead === 0) {
        this.end();
      } else {
        this.#broke(error ?? "the response was incomplete");
      }
    });
  }

  #broke(cause: unknown): void {
    this.end(unreachable(cause, this.#connection.label));
  }

  /** Ends the stream if `action` throws. */
  #guarded(action: () => void): void {
    if (this.#isEnded) {
      return;
    }
    try {
      action();
    } catch (error) {
      this.end(toClaimlockError(error, this.#connection.label));
    }
  }
}

/** Frames messages into one buffer, copying each once. */
function framed(messages: readonly Uint8Array[]): Buffer {
  const length = messages.reduce((sum, message) => sum + PREFIX + message.length, 0);
  const bytes = Buffer.allocUnsafe(length);
  let at = 0;
  for (const message of messages) {
    bytes[at] = 0;
    bytes.writeUInt32BE(message.length, at + 1);
    bytes.set(message, at + PREFIX);
    at += PREFIX + message.length;
  }
  return bytes;
}

function webHeaders(headers: http2.IncomingHttpHeaders): Headers {
  const own = Object.entries(headers).filter(([name]) => !name.startsWith(":"));
  return new Headers(own.map(([name, value]) => [name, String(value)]));
}
