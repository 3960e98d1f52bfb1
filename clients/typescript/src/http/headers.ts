import type { OutgoingHttpHeader, ServerResponse } from "node:http";

/** A header's name and one of its values. */
export type HeaderLine = readonly [name: string, value: string];

/**
 * Asked for each header of a response that is about to be stored: its name in lower case, and whether it is stored unless told
 * otherwise. Says whether it is.
 */
export type HeaderFilter = (name: string, byDefault: boolean) => boolean;

export const REPLAYED = "Idempotency-Replayed";

/** Of one connection (RFC 9110, section 7.6.1), or made anew for each response: never stored, whatever a filter says. */
const OF_THE_CONNECTION = new Set([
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
/** Right for the first response alone: not stored unless a filter keeps them. */
const OF_THE_MOMENT = new Set(["set-cookie", "date"]);

/** Those headers of a response that are stored, in order. */
export function storedHeaders(headers: readonly HeaderLine[], filter?: HeaderFilter): HeaderLine[] {
  const named = new Set(
    headers
      .filter(([name]) => name.toLowerCase() === "connection")
      .flatMap(([, value]) => value.split(","))
      .map((name) => name.trim().toLowerCase()),
  );
  return headers.filter(([name]) => {
    const lower = name.toLowerCase();
    if (OF_THE_CONNECTION.has(lower) || named.has(lower)) {
      return false;
    }
    const byDefault = !OF_THE_MOMENT.has(lower);
    return filter === undefined ? byDefault : filter(lower, byDefault);
  });
}

/** Whether a response of this status has a body at all (RFC 9110, section 6.4.1). */
export function hasContent(status: number): boolean {
  return status >= 200 && status !== 204 && status !== 304;
}

/** The headers that are set on a response, a line for each value. */
export function linesOf(res: ServerResponse): HeaderLine[] {
  // A response of HTTP/2 has no raw names, and Node's types know them of requests alone.
  const names = (res as { getRawHeaderNames?(): string[] }).getRawHeaderNames?.() ?? res.getHeaderNames();
  return names.flatMap((name) => lines(name, res.getHeader(name)));
}

/** A header as a line for each of its values. */
export function lines(name: string, value: OutgoingHttpHeader | undefined): HeaderLine[] {
  if (value === undefined) {
    return [];
  }
  return Array.isArray(value) ? value.map((one) => [name, String(one)] as const) : [[name, String(value)]];
}

/** Sets headers on a response in place of what it has under their names; a name that comes more than once makes a line each. */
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

/** Those lines that are not there already with the same values: what was set since. */
export function setSince(before: readonly HeaderLine[], now: readonly HeaderLine[]): HeaderLine[] {
  const values = (headers: readonly HeaderLine[], name: string) =>
    JSON.stringify(headers.filter(([other]) => other.toLowerCase() === name).map(([, value]) => value));
  return now.filter(([name]) => values(before, name.toLowerCase()) !== values(now, name.toLowerCase()));
}

/** The media type of a Content-Type value, in lower case and without parameters. */
export function mediaType(contentType: string | undefined): string {
  return (contentType ?? "").split(";", 1)[0]?.trim().toLowerCase() ?? "";
}
