import type { IncomingMessage } from "node:http";
import { parseItem } from "structured-headers";

const MAX_KEY_LENGTH = 255;
/** Printable ASCII except the structured-field delimiters: space, quote, comma, semicolon and backslash. */
const BARE = /^[!#-+\-.-:<-[\]-~]+$/;

/** The key header is invalid. The message is safe to send to the client. */
export class MalformedKey extends Error {
  override name = "MalformedKey";
}

/** Every value of a header. Uses `rawHeaders`, because `headers` joins duplicates. */
export function headerValues(rawHeaders: readonly string[], header: string): string[] {
  const lower = header.toLowerCase();
  const matches = (name = "") => name.length === lower.length && name.toLowerCase() === lower;
  return rawHeaders.filter((_, at) => at % 2 === 1 && matches(rawHeaders[at - 1]));
}

/** A request header as sent, or else as set by middleware or a serverless adapter. Stored keys are those that were sent. */
export function requestHeader({ headers, rawHeaders }: IncomingMessage, header: string): string[] {
  const sent = headerValues(rawHeaders ?? [], header);
  const current = headers[header.toLowerCase()] ?? headers[header];
  if (sent.length === 1 && current != null && current !== sent[0] && header !== "accept-encoding") {
    throw new TypeError(
      `middleware changed ${header}, but a key is used as sent: leave it unchanged, and use scope to keep callers' keys separate`,
    );
  }
  return sent.length > 0 || current == null ? sent : [current].flat().map(String);
}

/**
 * Parses the key header, or returns undefined if it is absent. An RFC 8941 string (`"abc"`, parameters ignored) and a
 * bare value (`abc`) are the same key.
 *
 * @throws MalformedKey for invalid syntax, an empty or overlong key, or a repeated header.
 */
export function parseKey(values: readonly string[]): string | undefined {
  const [value, ...others] = values;
  if (value === undefined) {
    return undefined;
  }
  if (others.length > 0) {
    throw new MalformedKey("the header was sent more than once");
  }
  const trimmed = value.replace(/^[ \t]+|[ \t]+$/g, "");
  const key = trimmed.startsWith('"') ? quoted(trimmed) : bare(trimmed);
  if (key === "") {
    throw new MalformedKey("the key is empty");
  }
  if (key.length > MAX_KEY_LENGTH) {
    throw new MalformedKey(`the key is longer than ${MAX_KEY_LENGTH} characters`);
  }
  return key;
}

function quoted(value: string): string {
  try {
    const [key] = parseItem(value);
    if (typeof key === "string") {
      return key;
    }
  } catch {
    // The parser's message echoes its input, so it is not passed on.
  }
  throw new MalformedKey("the key is not a valid RFC 8941 string");
}

function bare(value: string): string {
  if (value !== "" && !BARE.test(value)) {
    throw new MalformedKey(
      "an unquoted key must be printable ASCII without spaces, quotes, commas, semicolons or backslashes",
    );
  }
  return value;
}
