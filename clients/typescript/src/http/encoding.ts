import { promisify } from "node:util";
import zlib from "node:zlib";
import { StoredResponse } from "../types.js";
import type { HeaderLine } from "./headers.js";

const MAX_DECODED = 32 * 1024 * 1024;
const DECODERS = new Map<string, (body: Uint8Array, options: { maxOutputLength: number }) => Promise<Uint8Array>>([
  ["gzip", promisify(zlib.gunzip)],
  ["deflate", promisify(zlib.inflate)],
  ["br", promisify(zlib.brotliDecompress)],
  ["zstd", promisify(zlib.zstdDecompress)],
]);
/** Headers that describe the encoded bytes. */
const ENCODED_ONLY = /^(content-(encoding|length|md5|digest)|repr-digest|digest)$/i;

/** Decodes a stored response whose encoding the retry does not accept. One that cannot be decoded is returned unchanged. */
export async function negotiate(response: StoredResponse, acceptEncoding: readonly string[]): Promise<StoredResponse> {
  const stored = (header: string) =>
    tokens(response.headers.filter(([name]) => name.toLowerCase() === header).map(([, value]) => value));
  const codings = stored("content-encoding").filter((coding) => coding !== "identity");
  const isAccepted = (coding: string) =>
    acceptEncoding.length === 0 ? !stored("vary").includes("accept-encoding") : accepts(acceptEncoding, coding);
  if (codings.every(isAccepted)) {
    return response;
  }
  let body: Uint8Array | undefined = response.body;
  for (const coding of codings.reverse()) {
    body &&= await decode(body, coding);
  }
  const headers = response.headers.filter(([name]) => !ENCODED_ONLY.test(name)).map(weakenEtag);
  return body === undefined ? response : new StoredResponse(response.status, body, headers);
}

async function decode(body: Uint8Array, coding: string): Promise<Uint8Array | undefined> {
  const decoder = DECODERS.get(coding);
  return decoder && (await decoder(body, { maxOutputLength: MAX_DECODED }).catch(() => undefined));
}

function accepts(acceptEncoding: readonly string[], coding: string): boolean {
  const entries = tokens(acceptEncoding).map((entry) => entry.split(";"));
  const entry = entries.find(([name]) => name === coding) ?? entries.find(([name]) => name === "*");
  return entry !== undefined && !entry.some((parameter) => /^q=0(\.0*)?$/.test(parameter));
}

function tokens(values: readonly string[]): string[] {
  return values.join().toLowerCase().replace(/\s/g, "").replaceAll("x-gzip", "gzip").split(",").filter(Boolean);
}

function weakenEtag([name, value]: HeaderLine): HeaderLine {
  return [name, name.toLowerCase() === "etag" && !value.startsWith("W/") ? `W/${value}` : value];
}
