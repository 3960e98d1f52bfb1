import * as http2 from "node:http2";
import { Code, ConnectError } from "@connectrpc/connect";
import { requestHeader, validateResponse, validateTrailer } from "@connectrpc/connect/protocol-grpc";
import type { Connection } from "./connection.js";

/** Fits the largest response that a server can be configured to store. */
export const MAX_MESSAGE = 80 * 1024 * 1024;
/** The gRPC frame header: a compression flag and a four-byte length. */
const PREFIX = 5;
/** Once Node.js has buffered this many bytes, messages stay queued here, where they can still be cancelled. */
const HIGH_WATER_MARK = 1024 * 1024;

export interface GrpcStreamListener {
  /** The server accepted the stream. */
  onOpen(): void;
  onMessage(message: Uint8Array): void;
  /** Called once, last. `error` is what Connect would throw, or undefined after a clean close. */
  onEnd(error: unknown): void;
}

/**
 * A bidirectional gRPC stream of raw messages with batched writes. Connect's streams use a write and a dozen promises
 * per message, which dominates the cost of a small call.
 */
export class GrpcStream {
  readonly #connection: Connection;
  readonly #listener: GrpcStreamListener;
  #stream: http2.ClientHttp2Stream | undefined;
  /** Keyed by request ID. */
  readonly #unsent = new Map<bigint, Uint8Array>();
  /** Chunks of an incomplete message. */
  #read: Buffer[] = [];
  #bytesRead = 0;
  #bytesNeeded = PREFIX;
  #header = new Headers();
  #trailer = new Headers();
  #isClosing = false;
  #isEnded = false;

  constructor(connection: Connection, path: string, headers: Headers, listener: GrpcStreamListener) {
    this.#connection = connection;
    this.#listener = listener;
    void this.#open(path, headers);
  }

  /** Queues a message. Messages queued in the same tick are written as one batch. */
  send(id: bigint, message: Uint8Array): void {
    // Otherwise a flush is already scheduled, or follows when the stream opens or drains.
    if (this.#unsent.set(id, message).size === 1 && this.#stream !== undefined) {
      process.nextTick(() => this.#flush());
    }
  }

  /** Removes a queued message. Returns false if it was already sent. */
  cancelUnsent(id: bigint): boolean {
    return this.#unsent.delete(id);
  }

  /** Half-closes the stream, after which the server ends it. */
  close(): void {
    this.#isClosing = true;
    this.#flush();
  }

  async #open(path: string, headers: Headers): Promise<void> {
    try {
      const sent = Object.fromEntries(requestHeader(true, undefined, headers));
      const stream = await this.#connection.request("POST", path, sent);
      stream.on("response", (header) => this.#guarded(() => this.#onResponse(header)));
      stream.on("data", (chunk: Buffer) => {
        this.#connection.notifyResponseByteRead(stream);
        this.#guarded(() => this.#onData(chunk));
      });
      stream.on("trailers", (trailer) => {
        this.#trailer = webHeaders(trailer);
      });
      // Never removed: an unhandled "error" event crashes the process.
      stream.on("error", (error) => this.#end(error));
      stream.on("end", () => this.#ended());
      stream.on("close", () => this.#ended());
      stream.on("drain", () => this.#flush());
      this.#stream = stream;
      this.#flush();
    } catch (error) {
      this.#end(error);
    }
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
    this.#header = webHeaders(header);
    const { foundStatus, headerError } = validateResponse(header[":status"] ?? 0, this.#header);
    if (headerError !== undefined) {
      throw headerError;
    }
    if (!foundStatus) {
      this.#listener.onOpen();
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
      this.#listener.onMessage(bytes.subarray(at + PREFIX, end));
      at = end;
    }
    this.#bytesRead = bytes.length - at;
    this.#read = this.#bytesRead > 0 ? [bytes.subarray(at)] : [];
  }

  #readLength(bytes: Buffer, at: number): number {
    const length = bytes.readUInt32BE(at + 1);
    if (bytes[at] !== 0 || length > MAX_MESSAGE) {
      throw new ConnectError(`cannot read a compressed or oversized message (${length} bytes)`, Code.Internal);
    }
    return length;
  }

  #ended(): void {
    this.#guarded(() => {
      validateTrailer(this.#trailer, this.#header);
      this.#end(undefined);
    });
  }

  /** Ends the stream if `action` throws. */
  #guarded(action: () => void): void {
    if (this.#isEnded) {
      return;
    }
    try {
      action();
    } catch (error) {
      this.#end(error);
    }
  }

  #end(error: unknown): void {
    if (!this.#isEnded) {
      this.#isEnded = true;
      this.#unsent.clear();
      this.#read = [];
      this.#stream?.close(http2.constants.NGHTTP2_CANCEL);
      this.#listener.onEnd(error);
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
