import { createHash } from "node:crypto";
import { MIMEType } from "node:util";
import { Dicer } from "@fastify/busboy";
import type { Bytes } from "../request.js";
import { mediaType } from "./headers.js";

export const MULTIPART = "multipart/form-data";
const MAX_PARTS = 10_000;
/** Well below the sizes at which the parser truncates a part's headers. */
const MAX_HEADER_BYTES = 8 * 1024;
const SPACE = 0x20;
const SLICE = 64 * 1024;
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

/** Hashes a multipart body as it arrives. Uses Dicer, as Busboy itself silently skips parts that it does not understand. */
export class FormHasher {
  readonly #parser: Dicer;
  readonly #parts: Promise<Buffer | undefined>[] = [];
  readonly #isComplete: Promise<boolean>;
  /** The closing boundary without its last dash. Dicer also discards a boundary that ends in a single dash. */
  readonly #closing: string;
  /** The last bytes seen, until the closing boundary is found. */
  #tail: Buffer | undefined = Buffer.alloc(0);
  /** Non-whitespace bytes after `#closing`: just the last dash in a well-formed body. */
  #trailing = 0;
  #parsed = Promise.resolve();

  private constructor(boundary: string) {
    this.#closing = `\r\n--${boundary}-`;
    // Parts are hashed at once, and Dicer's backpressure can stall when a paused part ends.
    const config = { boundary, partHwm: Number.MAX_SAFE_INTEGER };
    this.#parser = new Dicer(config).on("part", (part) => this.#parts.push(hashPart(part)));
    this.#isComplete = new Promise((resolve) => {
      this.#parser.on("finish", () => resolve(true)).on("error", () => resolve(false));
    });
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
    this.#findEpilogue(chunk);
    this.#parsed = this.#parsed.then(async () => {
      // One slice at a time, so that parsing stops soon after the part limit.
      for (let at = 0; at < chunk.length && this.#parts.length <= MAX_PARTS; at += SLICE) {
        await new Promise((resolve) => this.#parser.write(chunk.subarray(at, at + SLICE), resolve));
      }
    });
  }

  /** Dicer discards whatever follows the closing boundary, which another parser may read as content. */
  #findEpilogue(chunk: Uint8Array): void {
    let rest = chunk;
    if (this.#tail !== undefined) {
      const bytes = Buffer.concat([this.#tail, chunk]);
      const at = bytes.indexOf(this.#closing);
      this.#tail = at < 0 ? bytes.subarray(-this.#closing.length) : undefined;
      rest = bytes.subarray(at < 0 ? bytes.length : at + this.#closing.length);
    }
    this.#trailing += rest.reduce((count, byte) => count + (byte > SPACE ? 1 : 0), 0);
  }

  /** Undefined unless every part was understood. */
  async digest(): Promise<Buffer | undefined> {
    await this.#parsed;
    this.#parser.end();
    if (
      !(await this.#isComplete) ||
      this.#trailing !== 1 ||
      this.#parts.length === 0 ||
      this.#parts.length > MAX_PARTS
    ) {
      return undefined;
    }
    const parts = await Promise.all(this.#parts);
    return parts.every((part) => part !== undefined) ? formDigest(parts) : undefined;
  }
}

type RawHeaders = Record<string, string[] | undefined>;

function hashPart(part: Dicer.PartStream): Promise<Buffer | undefined> {
  const content = createHash("sha256");
  let header: PartHeader | undefined;
  return new Promise((resolve) => {
    part.on("header", (headers) => {
      header = parseHeader(headers as RawHeaders);
    });
    part.on("data", (chunk) => {
      content.update(chunk);
      // An empty file input counts as an empty field. With content, it must not equal a field.
      if (header?.filename?.length === 0) {
        header = undefined;
      }
    });
    part.on("end", () => resolve(header && partDigest(header, content.digest())));
    part.on("error", () => resolve(undefined));
  });
}

/** Undefined for anything that the application's parser might read differently. */
function parseHeader(headers: RawHeaders): PartHeader | undefined {
  const parameters = parseDisposition(headers["content-disposition"]?.[0] ?? "");
  const name = parameters?.get("name");
  const filename = parameters?.get("filename");
  if (
    !name?.length ||
    // .NET repeats the filename in this parameter. If they differ, parsers disagree on which applies.
    parameters?.get("filename*")?.equals(filename ?? Buffer.alloc(0)) === false ||
    Object.values(headers).some((values) => values?.length !== 1) ||
    JSON.stringify(headers).length > MAX_HEADER_BYTES ||
    !/^(7bit|8bit|binary)$/i.test(headers["content-transfer-encoding"]?.[0] ?? "binary")
  ) {
    return undefined;
  }
  const type = mediaType(headers["content-type"]?.[0]) || "text/plain";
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
