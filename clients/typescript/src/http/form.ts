import { createHash, type Hash } from "node:crypto";
import { MIMEType } from "node:util";
import type { Bytes } from "../types.js";
import { mediaType } from "./headers.js";

export const MULTIPART = "multipart/form-data";
const MAX_PARTS = 10_000;
const MAX_HEADER_BYTES = 8 * 1024;
const SPACE = 0x20;
const BLANK_LINE = "\r\n\r\n";
const PARAMETER = /\s*;\s*([\w*-]+)=(?:"((?:[^"\\]|\\.)*)"|([^ \t";]+))/gy;

/** What identifies a part, apart from its content. Fields have no filename or type. */
export interface PartHeader {
  readonly name: Bytes;
  readonly filename?: Bytes;
  readonly type?: string;
}

export function sha256(bytes: Bytes): Buffer {
  return createHash("sha256").update(bytes).digest();
}

export function partDigest({ name, filename = "", type = "" }: PartHeader, contentDigest: Uint8Array): Buffer {
  return Buffer.concat([sha256(name), sha256(filename), sha256(type), contentDigest]);
}

/** The fingerprint of a form, the same in every client. Order matters only among parts with the same name. */
export function formDigest(parts: readonly Buffer[]): Buffer {
  const sorted = parts.toSorted((a, b) => a.compare(b, 0, 32, 0, 32));
  return sha256(Buffer.concat([Buffer.from(MULTIPART), ...sorted]));
}

/**
 * Hashes a multipart body as it arrives. Busboy is unsuitable here: it silently skips input that it does not understand, and as
 * CommonJS it does not load from an ES module bundle.
 */
export class FormHasher {
  readonly #delimiter: string;
  readonly #parts: Buffer[] = [];
  #state: "content" | "header" | "closed" | "invalid" = "content";
  /** Undefined before the first boundary. */
  #part: { header: PartHeader; content: Hash } | undefined;
  /** Input that is not parsed yet. The initial line break makes the first boundary look like the others. */
  #pending = Buffer.from("\r\n");

  private constructor(boundary: string) {
    this.#delimiter = `\r\n--${boundary}`;
  }

  /** Undefined unless the content type is that of a multipart form with a usable boundary. */
  static for(contentType = ""): FormHasher | undefined {
    try {
      const boundary = mediaType(contentType) === MULTIPART && new MIMEType(contentType).params.get("boundary");
      return boundary ? new FormHasher(boundary) : undefined;
    } catch {
      return undefined;
    }
  }

  feed(chunk: Uint8Array): void {
    this.#pending = Buffer.concat([this.#pending, chunk]);
    for (let previous = ""; previous !== this.#state;) {
      previous = this.#state;
      if (this.#state === "content") {
        this.#readContent();
      } else if (this.#state === "header") {
        this.#readHeader();
      } else if (this.#take(this.#pending.length).some((byte) => byte > SPACE)) {
        // Another parser may read what follows the closing boundary as content.
        this.#state = "invalid";
      }
    }
  }

  /** Undefined unless every part was understood. */
  digest(): Buffer | undefined {
    return this.#state === "closed" && this.#parts.length > 0 ? formDigest(this.#parts) : undefined;
  }

  #readContent(): void {
    const part = this.#part;
    const end = this.#pending.indexOf(this.#delimiter, 0, "latin1");
    const bytes = this.#take(end < 0 ? Math.max(0, this.#pending.length - this.#delimiter.length) : end);
    part?.content.update(bytes);
    if (bytes.length > 0 && part?.header.filename?.length === 0) {
      // An empty file input counts as an empty field. With content, it must not equal a field.
      this.#state = "invalid";
    } else if (end >= 0) {
      this.#take(this.#delimiter.length);
      if (part !== undefined) {
        this.#parts.push(partDigest(part.header, part.content.digest()));
      }
      this.#state = this.#parts.length > MAX_PARTS ? "invalid" : "header";
    }
  }

  #readHeader(): void {
    const end = this.#pending.subarray(0, MAX_HEADER_BYTES).indexOf(BLANK_LINE);
    if (this.#pending.toString("latin1", 0, 2) === "--") {
      this.#take(2);
      this.#state = "closed";
    } else if (end >= 0) {
      const header = parseHeader(this.#take(end + BLANK_LINE.length).toString("latin1", 0, end));
      this.#part = header && { header, content: createHash("sha256") };
      this.#state = header ? "content" : "invalid";
    } else if (this.#pending.length >= MAX_HEADER_BYTES) {
      this.#state = "invalid";
    }
  }

  #take(length: number): Buffer {
    const bytes = this.#pending.subarray(0, length);
    this.#pending = this.#pending.subarray(length);
    return bytes;
  }
}

/** Parses the text between a boundary and the next blank line. Undefined if the application's parser might read it differently. */
function parseHeader(text: string): PartHeader | undefined {
  const [afterBoundary, ...lines] = text.split("\r\n");
  const headers = new Map<string, string>();
  for (const line of lines) {
    const [, name, value = ""] = /^(\w[\w-]*):(.*)$/.exec(line) ?? [];
    if (name === undefined || headers.has(name.toLowerCase())) {
      return undefined;
    }
    headers.set(name.toLowerCase(), value.trimStart());
  }
  const parameters = parseDisposition(headers.get("content-disposition") ?? "");
  const name = parameters?.get("name");
  const filename = parameters?.get("filename");
  if (
    !name?.length ||
    // .NET repeats the filename in this parameter. If they differ, parsers disagree on which applies.
    parameters?.get("filename*")?.equals(filename ?? Buffer.alloc(0)) === false ||
    afterBoundary !== "" ||
    !/^(7bit|8bit|binary)$/i.test(headers.get("content-transfer-encoding") ?? "binary")
  ) {
    return undefined;
  }
  const type = mediaType(headers.get("content-type")) || "text/plain";
  return { name, filename, type: filename?.length ? type : "" };
}

function parseDisposition(disposition: string): Map<string, Buffer> | undefined {
  const list = /^form-data(.*?);?$/i.exec(disposition.trim())?.[1] ?? "";
  const parameters = new Map<string, Buffer>();
  let parsed = 0;
  for (const [match, rawName = "", quoted, token = ""] of list.matchAll(PARAMETER)) {
    const name = rawName.toLowerCase();
    const text = quoted?.replace(/\\(["\\])/g, "$1") ?? token;
    const value = name === "filename*" ? extendedValue(text) : text;
    if (value === undefined || parameters.has(name) || (name.includes("*") && name !== "filename*")) {
      return undefined;
    }
    parameters.set(name, Buffer.from(value, "latin1"));
    parsed += match.length;
  }
  return parsed === list.length ? parameters : undefined;
}

/** Decodes an RFC 8187 value to one character per byte. */
function extendedValue(text: string): string | undefined {
  const encoded = /^utf-8'[^']*'(.*)$/i.exec(text)?.[1];
  return encoded?.replace(/%([0-9a-f]{2})/gi, (_, hex: string) => Buffer.from(hex, "hex").toString("latin1"));
}
