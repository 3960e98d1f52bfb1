/** JSON extended with the types that `JSON.stringify` silently loses, written as `{"$claimlock": type, value}`. */
import { createHash, randomUUID } from "node:crypto";
import { types } from "node:util";
import { responseHeaders } from "../http/fetch-response.js";

export const EXTENDED_JSON_TYPE = "application/vnd.claimlock.js+json";
const TAG = "$claimlock";
/** Stops an endless response body from exhausting memory. The server's own limit is usually far lower. */
const MAX_BODY_BYTES = 64 << 20;
const ERRORS = [Error, EvalError, RangeError, ReferenceError, SyntaxError, TypeError, URIError];
const VIEWS = [
  ...[Int8Array, Uint8Array, Uint8ClampedArray, Int16Array, Uint16Array, Int32Array, Uint32Array],
  ...[Float32Array, Float64Array, BigInt64Array, BigUint64Array, DataView],
] as (new (
  buffer: ArrayBuffer,
) => ArrayBufferView)[];

/** An object's content cannot be read. */
export class OpaqueValue extends TypeError {
  readonly #value: object;

  constructor(value: object) {
    super(`unsupported type ${value.constructor?.name || typeName(value)}: convert it to plain data first`);
    this.#value = value;
  }

  /** Whether the object is only a part of the serialised value. */
  isPartOf(root: unknown): boolean {
    return this.#value !== root;
  }
}

interface Codec<T = unknown, Dump = unknown> {
  dump(value: T): Dump | Promise<Dump>;
  load(dump: Dump): T;
}

function codec<T, Dump>(dump: (value: T) => Dump | Promise<Dump>, load: (dump: Dump) => T): Codec {
  return { dump, load };
}

const base64 = (view: ArrayBufferView) => Buffer.from(view.buffer, view.byteOffset, view.byteLength).toString("base64");
const arrayBuffer = (text: string) => new Uint8Array(Buffer.from(text, "base64")).buffer;

// Entries are objects, not pairs, because `undefined` in an array would become `null`.
const entries = <K, V>(pairs: Iterable<[K, V]>) => Array.from(pairs, ([key, value]) => ({ key, value }));
const pairs = <K, V>(list: { key: K; value: V }[]) => list.map(({ key, value }): [K, V] => [key, value]);

const CODECS = new Map<string, Codec>(
  Object.entries({
    BigInt: codec((value: bigint) => String(value), BigInt),
    Number: codec((value: number) => String(value), Number),
    // An ordinary object that happens to have the tag as a key.
    Escaped: codec(
      (value: object) => entries(Object.entries(value)),
      (list) => Object.fromEntries(pairs(list)),
    ),
    Map: codec(
      (map: Map<unknown, unknown>) => entries(map),
      (list) => new Map(pairs(list)),
    ),
    Set: codec(
      (set: Set<unknown>) => Array.from(set, (key) => ({ key })),
      (list) => new Set(list.map(({ key }) => key)),
    ),
    RegExp: codec(
      ({ source, flags }: RegExp) => ({ source, flags }),
      ({ source, flags }) => new RegExp(source, flags),
    ),
    Buffer: codec(base64, (text) => Buffer.from(text, "base64")),
    ArrayBuffer: codec((buffer: ArrayBuffer) => base64(new Uint8Array(buffer)), arrayBuffer),
    ...Object.fromEntries(VIEWS.map((View) => [View.name, codec(base64, (text) => new View(arrayBuffer(text)))])),
    Headers: codec(
      (headers: Headers) => entries(headers),
      (list) => new Headers(pairs(list)),
    ),
    URLSearchParams: codec(
      (query: URLSearchParams) => entries(query),
      (list) => new URLSearchParams(pairs(list)),
    ),
    Blob: codec(dumpBlob, ({ bytes, type }) => new Blob([bytes], { type })),
    File: codec(
      async (file: File) => ({ name: file.name, ...(await dumpBlob(file)) }),
      ({ bytes, name, type }) => new File([bytes], name, { type }),
    ),
    FormData: codec(
      (form: FormData) => entries(form),
      (list) => {
        const form = new FormData();
        for (const { key, value } of list) {
          form.append(key, value);
        }
        return form;
      },
    ),
    Error: codec(
      (error: Error) => ({ name: error.name, message: error.message, cause: error.cause, fields: { ...error } }),
      ({ name, message, cause, fields }) => {
        const Class = ERRORS.find((known) => known.name === name) ?? Error;
        const error = new Class(message, cause === undefined ? {} : { cause });
        return Object.assign(error, Class.name === name ? {} : { name }, fields);
      },
    ),
    Response: codec(dumpResponse, ({ body, url, ...init }) =>
      Object.defineProperty(new Response(body, init), "url", { value: url }),
    ),
  }),
);

async function dumpBlob(blob: Blob) {
  return { type: blob.type, bytes: new Uint8Array(await blob.arrayBuffer()) };
}

async function dumpResponse(response: Response) {
  if (response.bodyUsed) {
    throw new TypeError("the body of the Response has already been read: read from response.clone() instead");
  }
  if (response.body !== null && typeof response.body.getReader !== "function") {
    throw new TypeError("only the built-in fetch Response is supported");
  }
  const { status, statusText, url } = response;
  // Reading a clone keeps the original usable as NotStored.result. Cancelling a clone would wait for the original.
  const stream = response.clone().body?.values({ preventCancel: true });
  const chunks: Uint8Array[] = [];
  let size = 0;
  for await (const chunk of stream ?? []) {
    chunks.push(chunk);
    size += chunk.length;
    if (size > MAX_BODY_BYTES) {
      throw new RangeError(`the body of the Response exceeds ${MAX_BODY_BYTES} bytes`);
    }
  }
  return { status, statusText, url, headers: responseHeaders(response), body: stream ? Buffer.concat(chunks) : null };
}

/** Unlike `instanceof`, this also works for objects of another realm, as under Jest. */
export function typeName(value: unknown): string {
  return Object.prototype.toString.call(value).slice("[object ".length, -1);
}

/** The codec name for a value, or undefined if JSON can represent it. Throws if neither can. */
function codecName(value: unknown): string | undefined {
  if (typeof value !== "object" || value === null) {
    const isLost = typeof value === "bigint" || (typeof value === "number" && !Number.isFinite(value));
    return isLost ? typeName(value) : undefined;
  }
  if (Array.isArray(value) || types.isBoxedPrimitive(value)) {
    return undefined;
  }
  const name = Buffer.isBuffer(value) ? "Buffer" : value instanceof Error ? "Error" : typeName(value);
  if (CODECS.has(name)) {
    return name;
  }
  if (isOpaque(value)) {
    throw new OpaqueValue(value);
  }
  return Object.hasOwn(value, TAG) ? "Escaped" : undefined;
}

/** Whether the content is outside the object's properties, as in a stream, a promise or a class with only private fields. */
function isOpaque(value: object): boolean {
  if (["then", "pipe", Symbol.asyncIterator].some((method) => typeof Reflect.get(value, method) === "function")) {
    return true;
  }
  return Object.keys(value).length === 0 && hasHiddenState(value, Object.getPrototypeOf(value));
}

/** Distinguishes an instance with private state from one that is empty, such as a DTO whose optional fields are all absent. */
function hasHiddenState(value: object, prototype: object | null): boolean {
  if (prototype === null || Object.getPrototypeOf(prototype) === null) {
    return false;
  }
  return (
    typeName(value) !== "Object" ||
    (Reflect.ownKeys(value).length > 0 && Reflect.ownKeys(prototype).length > 1) ||
    // Private fields show only in the source: as `this.#name`, or as `get(this)` and the like once compiled to a WeakMap.
    /\.#|[(,] ?this[,)]/.test(String(prototype.constructor)) ||
    hasHiddenState(value, Object.getPrototypeOf(prototype))
  );
}

/**
 * Serialises a value. `isPlain` means that no extended type occurs, and `text` is what `JSON.stringify` returns.
 *
 * @throws TypeError if the value contains an unsupported type.
 */
export function stringify(
  root: unknown,
  parents: unknown[] = [],
): { isPlain: true; text: string } | { isPlain: false; text: Promise<string> } {
  // A replacer cannot await, so it leaves a numbered placeholder for each value that has a codec.
  const placeholder = randomUUID();
  const found: [string, unknown][] = [];
  const text = JSON.stringify(root, function (this: Record<string, unknown>, key, converted: unknown) {
    const value = Buffer.isBuffer(this[key]) ? this[key] : converted;
    const name = codecName(value);
    return name === undefined ? value : `${placeholder}:${found.push([name, value]) - 1}`;
  });
  if (text === undefined) {
    throw new TypeError(`unsupported type ${typeof root}: use a value that JSON can represent`);
  }
  if (found.length === 0) {
    return { text, isPlain: true };
  }
  return { text: fill(text, placeholder, found, parents), isPlain: false };
}

async function fill(
  text: string,
  placeholder: string,
  found: [string, unknown][],
  parents: unknown[],
): Promise<string> {
  const parts: string[] = [];
  for (const [name, value] of found) {
    if (parents.includes(value)) {
      throw new TypeError(`circular structure in a ${name}`);
    }
    const dump = stringify(await CODECS.get(name)?.dump(value), [...parents, value]);
    parts.push(`{"${TAG}":"${name}","value":${await dump.text}}`);
  }
  return text.replace(new RegExp(`"${placeholder}:(\\d+)"`, "g"), (_, index) => `${parts[index]}`);
}

/** The inverse of {@link stringify}. */
export function parse(text: string): unknown {
  return JSON.parse(text, (_, value) => {
    if (value?.[TAG] === undefined) {
      return value;
    }
    const found = CODECS.get(value[TAG]);
    if (found === undefined) {
      throw new TypeError(`the stored result has the unknown type ${value[TAG]}: upgrade this client`);
    }
    return found.load(value.value);
  });
}

/** Filters the headers of each `Response` in the output of {@link stringify}. */
export function filterResponseHeaders(text: string, isKept: (header: [string, string]) => boolean): string {
  if (!text.includes(`{"${TAG}":"Response"`)) {
    return text;
  }
  const { rawJSON } = JSON as JSON & { rawJSON(text: string): unknown };
  const filtered = JSON.parse(text, (_, value, context?: { source?: string }) => {
    if (value?.[TAG] === "Response") {
      value.value.headers = value.value.headers.filter(isKept);
    }
    // A number from JSON.rawJSON may not survive parsing.
    return typeof value === "number" ? rawJSON(context?.source ?? String(value)) : value;
  });
  return JSON.stringify(filtered);
}

/** A digest of the output of {@link stringify} that ignores the order of keys. Changing it makes stored keys mismatch. */
export function digest(text: string): Uint8Array {
  const sorted = JSON.parse(text, (_, value, context?: { source?: string }) => {
    // A number from JSON.rawJSON may not survive parsing.
    if (typeof value === "number" && context?.source !== undefined && context.source !== String(value)) {
      return { [TAG]: "RawNumber", value: context.source };
    }
    if (typeof value !== "object" || value === null || Array.isArray(value)) {
      return value;
    }
    if (value[TAG] === "Buffer") {
      value[TAG] = "Uint8Array";
    }
    if (TAG in value && Array.isArray(value.value)) {
      value.value.sort(byKey);
    }
    return Object.fromEntries(pairs(entries(Object.entries(value)).sort(byKey)));
  });
  return createHash("sha256").update(JSON.stringify(sorted)).digest();
}

function byKey(left: { key: unknown }, right: { key: unknown }): number {
  const [a, b] = [`${JSON.stringify(left.key)}`, `${JSON.stringify(right.key)}`];
  return Number(a > b) - Number(a < b);
}
