import { createHash } from "node:crypto";
import type { ClaimRequest } from "../types.js";
import { FormHasher } from "./form.js";
import { mediaType } from "./headers.js";

const MAX_OPERATION_BYTES = 255;
/** Larger bodies are sent to the server as a SHA-256 digest. */
const MAX_INLINE_BYTES = 256 * 1024;

/** The content that, with the operation, identifies a request. */
export interface Content extends Pick<ClaimRequest, "jsonBody" | "body" | "fingerprint"> {
  /** For a form: what version 0.1.0 sent instead, so that the keys it stored still replay. */
  readonly legacy?: Content;
}

/** Returns `METHOD path?query`, with the target hashed if it is too long. */
export function operationOf(method: string, target: string): string {
  const operation = `${method} ${target}`;
  if (Buffer.byteLength(operation) <= MAX_OPERATION_BYTES) {
    return operation;
  }
  return `${method} sha256:${createHash("sha256").update(target).digest("hex")}`;
}

/** Matches `application/json` and any `+json` type. */
export function isJson(contentType: string | undefined): boolean {
  const type = mediaType(contentType);
  return type === "application/json" || type.endsWith("+json");
}

/** Fingerprints a body incrementally, in bounded memory. */
export class ContentReader {
  readonly #isJson: boolean;
  readonly #digest = createHash("sha256");
  readonly #form: FormHasher | undefined;
  #chunks: Uint8Array[] | undefined = [];
  #size = 0;

  constructor(contentType: string | undefined) {
    this.#isJson = isJson(contentType);
    this.#form = FormHasher.for(contentType);
  }

  /** Adds a chunk, which must not be modified afterwards. */
  feed(chunk: Uint8Array): void {
    this.#digest.update(chunk);
    this.#form?.feed(chunk);
    this.#size += chunk.length;
    if (this.#size > MAX_INLINE_BYTES) {
      this.#chunks = undefined;
    }
    this.#chunks?.push(chunk);
  }

  content(): Content {
    const fingerprint = this.#form?.digest();
    return fingerprint === undefined ? this.#bytes() : { fingerprint, legacy: this.#bytes() };
  }

  #bytes(): Content {
    if (this.#chunks === undefined) {
      return { fingerprint: this.#digest.digest() };
    }
    const bytes = Buffer.concat(this.#chunks);
    return this.#isJson ? { jsonBody: bytes } : { body: bytes };
  }
}

export function contentOfBytes(bytes: Uint8Array | string, contentType?: string): Content {
  const reader = new ContentReader(contentType);
  reader.feed(typeof bytes === "string" ? Buffer.from(bytes) : bytes);
  return reader.content();
}

/** Uses bytes unchanged, and serialises any other value as JSON. */
export function contentOfValue(value: unknown): Content {
  return value instanceof Uint8Array
    ? contentOfBytes(value)
    : contentOfBytes(JSON.stringify(value) ?? "null", "application/json");
}
