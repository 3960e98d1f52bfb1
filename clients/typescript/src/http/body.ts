import type { IncomingMessage } from "node:http";
import type { Readable } from "node:stream";
import { type Content, ContentReader, contentOfBytes, contentOfValue } from "./fingerprint.js";
import { MULTIPART } from "./form.js";
import { mediaType } from "./headers.js";
import { multerDigest } from "./multer.js";

/** The request body exceeds `maxBody`. */
export class BodyTooLarge extends Error {
  override name = "BodyTooLarge";
}

/** The client disconnected before sending the whole body. */
export class BodyAborted extends Error {
  override name = "BodyCut";
}

/** Other code has read the body and left nothing to compare. */
export class BodyConsumed extends Error {
  override name = "BodyConsumed";

  constructor() {
    super(
      "the request body was already read and its content cannot be recovered: run the idempotency middleware before the body or upload parser, or set the fingerprint option",
    );
  }
}

const observed = new WeakMap<IncomingMessage, ContentReader>();

/** Hashes a body while another parser reads it, for frameworks that parse before the middleware can run. */
export function observe(req: IncomingMessage): void {
  const reader = new ContentReader(req.headers["content-type"]);
  const { emit } = req;
  // A "data" listener would start the stream before the parser is attached.
  req.emit = (event: string, ...args: unknown[]) => {
    if (event === "data" && observed.has(req)) {
      reader.feed(Buffer.from(args[0] as Uint8Array));
    }
    return Reflect.apply(emit, req, [event, ...args]);
  };
  observed.set(req, reader);
}

/** The possible sources of a request body. */
export interface BodySource {
  readonly req: IncomingMessage;
  /** The raw bytes, if a parser kept them. */
  readonly rawBody?: unknown;
  /** The parsed body. */
  readonly body?: unknown;
}

/**
 * The content to fingerprint: the raw bytes if they are available, otherwise the parsed body.
 *
 * @throws BodyTooLarge, BodyAborted, BodyConsumed
 */
export async function contentOf(source: BodySource, limit: number): Promise<Content> {
  const { req, rawBody, body } = source;
  const type = req.headers["content-type"];
  const observer = observed.get(req);
  observed.delete(req);
  if (rawBody instanceof Uint8Array || typeof rawBody === "string") {
    return contentOfBytes(rawBody, type);
  }
  if (!hasBody(req)) {
    return contentOfBytes("");
  }
  if (observer !== undefined && req.readableDidRead) {
    // A parser that has stopped before the closing boundary leaves no form fingerprint.
    const { fingerprint, legacy } = observer.content();
    return parsedForm(legacy && fingerprint, body);
  }
  if (isUnread(req)) {
    return await peek(req, type, limit);
  }
  if (body instanceof Uint8Array || typeof body === "string") {
    return contentOfBytes(body, type);
  }
  if (body === undefined && !req.readableDidRead) {
    // The stream was empty.
    return {};
  }
  if (mediaType(type) === MULTIPART) {
    return parsedForm(await multerDigest(req, body ?? {}), body);
  }
  if (body === undefined) {
    throw new BodyConsumed();
  }
  return contentOfValue(body);
}

function parsedForm(fingerprint: Uint8Array | undefined, fields: unknown): Content {
  if (fingerprint === undefined) {
    throw new BodyConsumed();
  }
  try {
    return { fingerprint, legacy: fields === undefined ? {} : contentOfValue(fields) };
  } catch {
    // Version 0.1.0 failed on circular fields, so it stored no keys for them.
    return { fingerprint };
  }
}

function hasBody({ headers, httpVersionMajor }: IncomingMessage): boolean {
  const length = headers["content-length"];
  // Only HTTP/1 requires a header to announce a body.
  return (
    headers["transfer-encoding"] !== undefined || (length === undefined ? httpVersionMajor > 1 : Number(length) > 0)
  );
}

/** Whether the request stream still has body data to read. */
export function isUnread(req: IncomingMessage): boolean {
  return hasBody(req) && !req.readableEnded;
}

/**
 * Reads a whole stream and unshifts the data for the next consumer.
 *
 * @throws BodyTooLarge, BodyAborted
 */
export function peek(stream: Readable, contentType: string | undefined, limit: number): Promise<Content> {
  const reader = new ContentReader(contentType);
  const chunks: Uint8Array[] = [];
  let size = 0;
  return new Promise((resolve, reject) => {
    const settle = (end: () => void) => {
      stream.off("readable", onReadable).off("error", onAborted).off("close", onAborted);
      end();
    };
    const onAborted = () => settle(() => reject(new BodyAborted("request aborted by the client")));
    const onReadable = () => {
      while (stream.readableLength > 0) {
        const chunk: Uint8Array | string | null = stream.read();
        if (chunk === null) {
          break;
        }
        const bytes = typeof chunk === "string" ? Buffer.from(chunk, stream.readableEncoding ?? "utf8") : chunk;
        size += bytes.length;
        if (size > limit) {
          settle(() => reject(new BodyTooLarge(`the body is larger than ${limit} bytes`)));
          return;
        }
        reader.feed(bytes);
        chunks.push(bytes);
      }
      if (hasAllArrived(stream)) {
        settle(() => {
          // Must happen in this tick: an empty stream emits "end" in the next.
          for (const chunk of chunks.reverse()) {
            stream.unshift(chunk);
          }
          resolve(reader.content());
        });
      }
    };
    if (stream.destroyed) {
      onAborted();
    } else if (hasAllArrived(stream) && stream.readableLength === 0) {
      resolve(reader.content());
    } else {
      stream.on("readable", onReadable).on("error", onAborted).on("close", onAborted);
    }
  });
}

/** Whether the source has ended, even if data is still buffered. Node.js has no public API for this. */
function hasAllArrived(stream: Readable & { _readableState?: { ended?: boolean } }): boolean {
  return stream._readableState?.ended === true;
}
