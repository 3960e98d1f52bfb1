import * as http2 from "node:http2";
import { Code, ConnectError } from "@connectrpc/connect";
import { requestHeader, validateResponse, validateTrailer } from "@connectrpc/connect/protocol-grpc";
import type { Connection } from "./connection.js";

/** A message may be as large as the largest response that a service can be set to keep. */
export const MAX_MESSAGE = 80 * 1024 * 1024;
/** Before each message: whether it is compressed, and its length in four bytes. */
const PREFIX = 5;
/** From so many bytes on that Node.js holds, as the service does not take them, others wait here: they can be taken back. */
const MANY = 1024 * 1024;

/** Who is told what comes over a stream. */
export interface Hearer {
  /** The service took it. */
  opened(): void;
  heard(message: Uint8Array): void;
  /** With what Connect would throw; with nothing where the service closed it in good order. Told once, and nothing after it. */
  ended(error: unknown): void;
}

/**
 * A stream of gRPC, whose messages are bytes. Connect's own hands them on one by one, each through a dozen promises and by a write of
 * its own, which costs more than all else that is done for a small call.
 */
export class GrpcStream {
  readonly #connection: Connection;
  readonly #hearer: Hearer;
  #stream: http2.ClientHttp2Stream | undefined;
  /** By numbers of their sender's. */
  readonly #unsent = new Map<bigint, Uint8Array>();
  /** What has come of a message, and how much is needed to go on. */
  #read: Buffer[] = [];
  #bytesRead = 0;
  #bytesNeeded = PREFIX;
  #header = new Headers();
  #trailer = new Headers();
  #isClosing = false;
  #isOver = false;

  constructor(connection: Connection, path: string, headers: Headers, hearer: Hearer) {
    this.#connection = connection;
    this.#hearer = hearer;
    void this.#open(path, headers);
  }

  /** Sends a message, together with all others of this turn of the event loop, as soon as the service takes them. */
  send(number: bigint, message: Uint8Array): void {
    // Those that wait for the stream to be opened, or for the service, go out when it is time.
    if (this.#unsent.set(number, message).size === 1 && this.#stream !== undefined) {
      process.nextTick(() => this.#flush());
    }
  }

  /** Takes back what was not sent yet. Returns whether that was so. */
  takeBack(number: bigint): boolean {
    return this.#unsent.delete(number);
  }

  /** Sends no more. The service ends the stream then. */
  close(): void {
    this.#isClosing = true;
    this.#flush();
  }

  async #open(path: string, headers: Headers): Promise<void> {
    try {
      const sent = Object.fromEntries(requestHeader(true, undefined, headers));
      const stream = await this.#connection.request("POST", path, sent);
      stream.on("response", (header) => this.#guarded(() => this.#responded(header)));
      stream.on("data", (chunk: Buffer) => {
        this.#connection.notifyResponseByteRead(stream);
        this.#guarded(() => this.#hear(chunk));
      });
      stream.on("trailers", (trailer) => {
        this.#trailer = webHeaders(trailer);
      });
      // Listened to for as long as it lives: an error that nobody listens to ends the process.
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
    if (stream === undefined || this.#isOver) {
      return;
    }
    while (this.#unsent.size > 0 && stream.writableLength < MANY) {
      stream.write(framed(this.#next()));
    }
    if (this.#isClosing && this.#unsent.size === 0) {
      stream.end();
    }
  }

  /** What is sent at once. */
  #next(): Uint8Array[] {
    const messages: Uint8Array[] = [];
    let length = 0;
    for (const [number, message] of this.#unsent) {
      messages.push(message);
      this.#unsent.delete(number);
      length += message.length;
      if (length >= MANY) {
        break;
      }
    }
    return messages;
  }

  #responded(header: http2.IncomingHttpHeaders & http2.IncomingHttpStatusHeader): void {
    this.#header = webHeaders(header);
    const { foundStatus, headerError } = validateResponse(header[":status"] ?? 0, this.#header);
    if (headerError !== undefined) {
      throw headerError;
    }
    if (!foundStatus) {
      this.#hearer.opened();
    }
  }

  #hear(chunk: Buffer): void {
    this.#read.push(chunk);
    this.#bytesRead += chunk.length;
    if (this.#bytesRead < this.#bytesNeeded) {
      return;
    }
    const bytes = this.#read.length === 1 ? chunk : Buffer.concat(this.#read, this.#bytesRead);
    let at = 0;
    for (;;) {
      this.#bytesNeeded = bytes.length - at < PREFIX ? PREFIX : PREFIX + this.#lengthIn(bytes, at);
      const end = at + this.#bytesNeeded;
      if (end > bytes.length) {
        break;
      }
      this.#hearer.heard(bytes.subarray(at + PREFIX, end));
      at = end;
    }
    this.#bytesRead = bytes.length - at;
    this.#read = this.#bytesRead > 0 ? [bytes.subarray(at)] : [];
  }

  #lengthIn(bytes: Buffer, at: number): number {
    const length = bytes.readUInt32BE(at + 1);
    if (bytes[at] !== 0 || length > MAX_MESSAGE) {
      throw new ConnectError(`a message of ${length} bytes cannot be read`, Code.Internal);
    }
    return length;
  }

  #ended(): void {
    this.#guarded(() => {
      validateTrailer(this.#trailer, this.#header);
      this.#end(undefined);
    });
  }

  /** What cannot be understood ends the stream. */
  #guarded(hear: () => void): void {
    if (this.#isOver) {
      return;
    }
    try {
      hear();
    } catch (error) {
      this.#end(error);
    }
  }

  #end(error: unknown): void {
    if (!this.#isOver) {
      this.#isOver = true;
      this.#unsent.clear();
      this.#read = [];
      this.#stream?.close(http2.constants.NGHTTP2_CANCEL);
      this.#hearer.ended(error);
    }
  }
}

/** Messages as they are sent, copied once. */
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
