/** Keeps the credentials in a response from being stored or replayed. Only the first caller receives them. */
import { isCredential } from "../http/headers.js";
import { StoredResponse } from "../types.js";
import { EXTENDED_JSON_TYPE, filterResponseHeaders } from "../util/extended-json.js";

/** Drops the credentials of a stored response, and of each fetch `Response` that is encoded in its body. */
export function withoutCredentials(response: StoredResponse): StoredResponse {
  const { status, headers, body } = response;
  const isKept = ([name]: readonly [string, string]) => !isCredential(name);
  const isEncoded = status === 0 && headers[0]?.[1] === EXTENDED_JSON_TYPE;
  return new StoredResponse(
    status,
    isEncoded ? filterResponseHeaders(response.text(), isKept) : body,
    headers.filter(isKept),
  );
}
