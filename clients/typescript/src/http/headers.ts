import type { OutgoingHttpHeader, ServerResponse } from "node:http";

/** A header's name and one of its values. */
export type HeaderLine = readonly [name: string, value: string];

/** Returns whether to store a response header, given its lower-case name and the default decision. */
export type HeaderFilter = (name: string, byDefault: boolean) => boolean;

export const REPLAYED = "Idempotency-Replayed";

/** Hop-by-hop headers (RFC 9110, section 7.6.1) and headers regenerated for each response. */
const NEVER_STORED = new Set([
  "connection",
  "keep-alive",
  "proxy-authenticate",
  "proxy-authorization",
  "proxy-connection",
  "te",
  "trailer",
  "transfer-encoding",
  "upgrade",
  "content-length",
  REPLAYED.toLowerCase(),
]);
/** Only the first caller receives these, unless a filter opts in to storing them. */
const CREDENTIALS = new Set([
  "set-cookie",
  "set-cookie2",
  "authorization",
  "authentication-info",
  "proxy-authentication-info",
  "x-auth-token",
]);
/** The gateway stores this for its own use. */
const GATEWAY_HOST = "claimlock-host-sha256";

export function isCredential(name: string): boolean {
  return CREDENTIALS.has(name.toLowerCase());
}

/** Selects the headers to store, preserving their order. */
export function storedHeaders(headers: readonly HeaderLine[], filter?: HeaderFilter): HeaderLine[] {
  const named = valuesOf(headers, "connection").flatMap((value) =>
    value
      .toLowerCase()
      .split(",")
      .map((name) => name.trim()),
  );
  return headers.filter(([name]) => {
    const lower = name.toLowerCase();
    if (NEVER_STORED.has(lower) || named.includes(lower)) {
      return false;
    }
    const byDefault = lower !== "date" && !CREDENTIALS.has(lower);
    return filter === undefined ? byDefault : filter(lower, byDefault);
  });
}

/** Selects the stored headers to replay. The client that stored them may have kept a credential. */
export function replayedHeaders(headers: readonly HeaderLine[], filter?: HeaderFilter): HeaderLine[] {
  return headers.filter(([name]) => {
    const lower = name.toLowerCase();
    return CREDENTIALS.has(lower) ? filter?.(lower, false) : lower !== GATEWAY_HOST;
  });
}

/** Whether this status allows a body (RFC 9110, section 6.4.1). */
export function hasContent(status: number): boolean {
  return status >= 200 && status !== 204 && status !== 304;
}

/** A response's current headers, one entry per value. */
export function linesOf(res: ServerResponse): HeaderLine[] {
  // HTTP/2 responses lack `getRawHeaderNames`, and Node's types declare it only for requests.
  const names = (res as { getRawHeaderNames?(): string[] }).getRawHeaderNames?.() ?? res.getHeaderNames();
  const all: HeaderLine[] = [];
  for (const name of names) {
    all.push(...lines(name, res.getHeader(name)));
  }
  return all;
}

/** Expands a header to one entry per value. */
export function lines(name: string, value: OutgoingHttpHeader | undefined): HeaderLine[] {
  if (value === undefined) {
    return [];
  }
  return Array.isArray(value) ? value.map((one) => [name, String(one)] as const) : [[name, String(value)]];
}

/** Sets headers, replacing existing values. A repeated name produces multiple lines. */
export function setLines(res: ServerResponse, headers: Iterable<HeaderLine>): void {
  const byName = new Map<string, { name: string; values: string[] }>();
  for (const [name, value] of headers) {
    const known = byName.get(name.toLowerCase());
    if (known === undefined) {
      byName.set(name.toLowerCase(), { name, values: [value] });
    } else {
      known.values.push(value);
    }
  }
  for (const { name, values } of byName.values()) {
    res.setHeader(name, values.length === 1 ? (values[0] as string) : values);
  }
}

/** The headers that were added or changed since `before`. */
export function changedHeaders(before: readonly HeaderLine[], now: readonly HeaderLine[]): HeaderLine[] {
  return now.filter(([name]) => {
    const lower = name.toLowerCase();
    const old = valuesOf(before, lower);
    const current = old.length === 0 ? undefined : valuesOf(now, lower);
    return current?.length !== old.length || current.some((value, at) => value !== old[at]);
  });
}

export function valuesOf(headers: readonly HeaderLine[], lowerCaseName: string): string[] {
  return headers.filter(([name]) => name.toLowerCase() === lowerCaseName).map(([, value]) => value);
}

/** The media type of a Content-Type value, in lower case and without parameters. */
export function mediaType(contentType: string | undefined): string {
  return (contentType ?? "").split(";", 1)[0]?.trim().toLowerCase() ?? "";
}
