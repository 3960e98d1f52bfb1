/** Also true for a `Response` from another realm or implementation, such as that of `@hono/node-server`. */
export function isResponse(value: unknown): value is Response {
  return Object.prototype.toString.call(value) === "[object Response]";
}

/** The headers that match the body as it is read. `fetch` decodes a body but keeps the headers of the encoded one. */
export function responseHeaders({ headers, url }: Response): [string, string][] {
  const isDecoded = url !== "" && /^((x-)?gzip|deflate|br|[, ])+$/i.test(headers.get("content-encoding") ?? "");
  return [...headers].filter(([name]) => !(isDecoded && ["content-encoding", "content-length"].includes(name)));
}
