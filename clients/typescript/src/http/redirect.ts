/** Routing redirects, which free the key so that the caller can use it at their target. */
import { createHash } from "node:crypto";
import { unescape as percentDecode } from "node:querystring";
import type { Claimlock } from "../client.js";
import { type Attempt, type ClaimRequest, StoredResponse } from "../types.js";
import type { CapturedResponse } from "./capture.js";
import { valuesOf } from "./headers.js";

/** Bounds each call that delays a redirect. */
const RECORD_TIMEOUT = 2_000;

/** Classifies a response that no handler is known to have written. `record` is set if it leads to another operation. */
export function routingRedirect(
  { status, headers }: CapturedResponse,
  url: string,
): { record?: StoredResponse } | undefined {
  if (status !== 307 && status !== 308) {
    return undefined;
  }
  const [location, ...others] = valuesOf(headers, "location");
  if (location === undefined || others.length > 0 || !URL.canParse(location, url)) {
    return status === 308 ? {} : undefined;
  }
  const [from, to] = [partsOf(new URL(url)), partsOf(new URL(location, url))];
  const isSameTarget = from.path === to.path && from.query === to.query;
  const togglesSlash = (from.path === `${to.path}/` || to.path === `${from.path}/`) && from.query === to.query;
  const isCanonical = !location.includes("#") && (togglesSlash || (isSameTarget && from.origin !== to.origin));
  if (status === 307 && !isCanonical) {
    return undefined;
  }
  return isSameTarget ? {} : { record: new StoredResponse(status, "", [["location", location]]) };
}

function partsOf({ origin, pathname, search }: URL): Record<"origin" | "path" | "query", string> {
  return { origin, path: percentDecode(pathname), query: percentDecode(search) };
}

/** Stores a redirect under a second key. Never rejects: without the record, a retry receives 422. */
export async function recordRedirect(
  client: Claimlock,
  request: ClaimRequest,
  record: StoredResponse,
  responseRetention: number | undefined,
): Promise<void> {
  const attempt = await claimRecord(client, { ...request, timeout: RECORD_TIMEOUT }, 1).catch(() => undefined);
  if (attempt?.outcome === "claimed") {
    await attempt.claim
      .complete(record, { responseRetention, timeout: RECORD_TIMEOUT })
      .catch(() => attempt.claim.leave());
  }
}

/** The redirect that this request received earlier, if any. */
export async function recordedRedirect(client: Claimlock, request: ClaimRequest): Promise<StoredResponse | undefined> {
  const attempt = await claimRecord(client, request);
  if (attempt.outcome === "claimed") {
    // If this fails, the lease expires.
    await attempt.claim.abandon("none", "no redirect is recorded").catch(() => {});
  }
  const response = attempt.outcome === "replay" ? attempt.response : undefined;
  return response?.status === 307 || response?.status === 308 ? response : undefined;
}

/** Any `wait` exempts the call from load shedding. */
function claimRecord(client: Claimlock, request: ClaimRequest, wait = 0): Promise<Attempt> {
  const hash = createHash("sha256").update(`${request.key}\n${request.operation}`).digest("hex");
  return client.begin({ ...request, key: `redirect:${hash}`, onLeaseOver: "takeOver", wait });
}
