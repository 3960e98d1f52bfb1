import { storedHeaders } from "./headers.js";

/** Also true for a `Response` from another realm or implementation, such as that of `@hono/node-server`. */
export function isResponse(value: unknown): value is Response {
  return Object.prototype.toString.call(value) === "[object Response]";
}

/** The headers to send. A response from `fetch` still has those of the upstream connection, and of the encoding that `fetch` removed. */
export function responseHeaders({ headers, url }: Response): [string, string][] {
  if (!url) {
    return [...headers];
  }
  const isDecoded = /^((x-)?gzip|deflate|br|[, ])+$/i.test(headers.get("content-encoding") ?? "");
  return storedHeaders([...headers], (name) => !(isDecoded && name === "content-encoding")).map((line) => [...line]);
}
