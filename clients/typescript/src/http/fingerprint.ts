import { createHash, type Hash } from "node:crypto";
import type { ClaimRequest } from "../types.js";
import { digest, stringify } from "../util/extended-json.js";
import { FormHasher } from "./form.js";
import { mediaType } from "./headers.js";

const MAX_OPERATION_BYTES = 255;
/** Larger bodies are sent to the server as a SHA-256 digest. */
const MAX_INLINE_BYTES = 256 * 1024;

/** The content that, with the operation, identifies a request. */
export interface Content extends Pick<ClaimRequest, "jsonBody" | "body" | "fingerprint"> {
  /** What earlier versions sent instead, so that the keys they stored still replay. */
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
  readonly #form: FormHasher | undefined;
  #chunks: Uint8Array[] = [];
  /** Replaces the chunks once the body is too large to send. */
  #digest: Hash | undefined;
  #size = 0;

  constructor(contentType: string | undefined) {
    this.#isJson = isJson(contentType);
    this.#form = FormHasher.for(contentType);
  }

  /** Adds a chunk, which must not be modified afterwards. */
  feed(chunk: Uint8Array): void {
    this.#form?.feed(chunk);
    this.#chunks.push(chunk);
    this.#size += chunk.length;
    if (this.#size > MAX_INLINE_BYTES) {
      this.#digest ??= createHash("sha256");
      for (const held of this.#chunks) {
        this.#digest.update(held);
      }
      this.#chunks = [];
    }
  }

  content(): Content {
    const fingerprint = this.#form?.digest();
    return fingerprint === undefined ? this.#bytes() : { fingerprint, legacy: this.#bytes() };
  }

  #bytes(): Content {
    if (this.#digest !== undefined) {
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
  if (value instanceof Uint8Array) {
    return contentOfBytes(value);
  }
  const jsonBody = Buffer.from(JSON.stringify(value) ?? "null");
  return jsonBody.length > MAX_INLINE_BYTES ? contentOfBytes(jsonBody) : { jsonBody };
}

/** Matches the extended types whose content `JSON.stringify` drops. The others keep their released fingerprints. */
const LOSSY = /"\$claimlock":"(?!(Buffer|Escaped|Number|\w+Array)")/;

/**
 * The content of what the `fingerprint` option returned.
 *
 * @throws TypeError if it cannot be compared.
 */
export async function contentOfSelection(value: unknown): Promise<Content> {
  const legacy = contentOfValue(value);
  const text = value instanceof Uint8Array ? "" : await stringify(value ?? null).text;
  return LOSSY.test(text) ? { fingerprint: digest(text), legacy } : legacy;
}
