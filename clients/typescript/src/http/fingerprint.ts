import { createHash } from "node:crypto";
import type { ClaimRequest } from "../types.js";
import { FormHasher } from "./form.js";
import { mediaType } from "./headers.js";

const LONGEST_OPERATION = 255;
/** Larger contents are not sent to the service: their SHA-256 is. */
const LARGEST_SENT = 256 * 1024;

/** What a request is recognised by, beside its operation. */
export interface Content extends Pick<ClaimRequest, "jsonBody" | "body" | "fingerprint"> {
  /** For a form: what version 0.1.0 sent instead, so that the keys it stored still replay. */
  readonly legacy?: Content;
}

/** The operation of a request: `METHOD path?query` as it was sent, or a digest of that where it is too long. */
export function operationOf(method: string, target: string): string {
  const operation = `${method} ${target}`;
  if (Buffer.byteLength(operation) <= LONGEST_OPERATION) {
    return operation;
  }
  return `${method} sha256:${createHash("sha256").update(target).digest("hex")}`;
}

/** Whether a content type is JSON's: `application/json`, or anything that ends in `+json`. */
export function isJson(contentType: string | undefined): boolean {
  const type = mediaType(contentType);
  return type === "application/json" || type.endsWith("+json");
}

/** Takes a content as it comes in, in bounded memory. */
export class ContentReader {
  readonly #isJson: boolean;
  readonly #digest = createHash("sha256");
  readonly #form: FormHasher | undefined;
  #held: Uint8Array[] | undefined = [];
  #size = 0;

  constructor(contentType: string | undefined) {
    this.#isJson = isJson(contentType);
    this.#form = FormHasher.for(contentType);
  }

  /** Takes the next bytes. They must not be changed afterwards. */
  feed(chunk: Uint8Array): void {
    this.#digest.update(chunk);
    this.#form?.feed(chunk);
    this.#size += chunk.length;
    if (this.#size > LARGEST_SENT) {
      this.#held = undefined;
    }
    this.#held?.push(chunk);
  }

  /** What stands for all that was fed. */
  content(): Content {
    const fingerprint = this.#form?.digest();
    return fingerprint === undefined ? this.#bytes() : { fingerprint, legacy: this.#bytes() };
  }

  #bytes(): Content {
    if (this.#held === undefined) {
      return { fingerprint: this.#digest.digest() };
    }
    const bytes = Buffer.concat(this.#held);
    return this.#isJson ? { jsonBody: bytes } : { body: bytes };
  }
}

/** What stands for these bytes. */
export function contentOfBytes(bytes: Uint8Array | string, contentType?: string): Content {
  const reader = new ContentReader(contentType);
  reader.feed(typeof bytes === "string" ? Buffer.from(bytes) : bytes);
  return reader.content();
}

/** What stands for a value: bytes as they are, or any JSON. */
export function contentOfValue(value: unknown): Content {
  return value instanceof Uint8Array
    ? contentOfBytes(value)
    : contentOfBytes(JSON.stringify(value) ?? "null", "application/json");
}
