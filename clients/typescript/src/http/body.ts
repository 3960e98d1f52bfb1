import type { IncomingMessage } from "node:http";
import type { Readable } from "node:stream";
import { type Content, ContentReader, contentOfBytes, contentOfValue } from "./fingerprint.js";
import { MULTIPART } from "./form.js";
import { mediaType } from "./headers.js";
import { multerDigest } from "./multer.js";

/** The body is larger than what is held in memory for it. */
export class BodyTooLarge extends Error {
  override name = "BodyTooLarge";
}

/** The client went away before it had sent the whole body. */
export class BodyCut extends Error {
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

/** Where the body of a request may be found. */
export interface BodySource {
  /** The request as Node has it. */
  readonly req: IncomingMessage;
  /** The bytes as they came, where something kept them. */
  readonly rawBody?: unknown;
  /** What a body parser made of them. */
  readonly body?: unknown;
}

/**
 * What stands for the body of a request: its bytes, from the stream where nobody has read that yet, or else what a body parser
 * made of it.
 *
 * @throws BodyTooLarge, BodyCut, BodyConsumed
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
  // Only HTTP/1 has to announce that there is one.
  return (
    headers["transfer-encoding"] !== undefined || (length === undefined ? httpVersionMajor > 1 : Number(length) > 0)
  );
}

/** Whether the body of a request is still to be read from its stream. */
export function isUnread(req: IncomingMessage): boolean {
  return hasBody(req) && !req.readableEnded;
}

/**
 * Reads a stream to its end, and puts all of it back, so that whoever reads it next finds it untouched.
 *
 * @throws BodyTooLarge, BodyCut
 */
export function peek(stream: Readable, contentType: string | undefined, limit: number): Promise<Content> {
  const reader = new ContentReader(contentType);
  const chunks: Uint8Array[] = [];
  let size = 0;
  return new Promise((resolve, reject) => {
    const settle = (end: () => void) => {
      stream.off("readable", onReadable).off("error", onCut).off("close", onCut);
      end();
    };
    const onCut = () => settle(() => reject(new BodyCut("the request was cut off")));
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
          // In this very tick: in the next one the stream tells its end, unless it has something again.
          for (const chunk of chunks.reverse()) {
            stream.unshift(chunk);
          }
          resolve(reader.content());
        });
      }
    };
    if (stream.destroyed) {
      onCut();
    } else if (hasAllArrived(stream) && stream.readableLength === 0) {
      resolve(reader.content());
    } else {
      stream.on("readable", onReadable).on("error", onCut).on("close", onCut);
    }
  });
}

/** Whether the stream's source has nothing more, though it may not all have been read. There is no public word for it. */
function hasAllArrived(stream: Readable & { _readableState?: { ended?: boolean } }): boolean {
  return stream._readableState?.ended === true;
}
