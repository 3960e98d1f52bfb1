import { createHash } from "node:crypto";

/** A user ID: text, an integer, or a UUID or ObjectId object. */
export type ScopeValue = string | number | bigint | { toHexString(): string };

const HASHED = "utf8-sha256:";
const OBJECT_ID = /^([0-9a-f]{24}|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12})$/i;
/** What a missing user or a whole user object looks like once it has been converted to a string. */
const PLACEHOLDER = /^(None|null|undefined|NaN|<nil>|AnonymousUser)$|\[object [^[\]]+\]|<[^<]* at 0x[0-9a-fA-F]+>/;

/**
 * Converts a user ID to the scope that is sent to the server.
 *
 * @throws TypeError for a value that different users could share.
 */
export function scopeText(value: unknown): string {
  if (typeof value === "bigint" || Number.isSafeInteger(value)) {
    return String(value);
  }
  if (typeof value === "object" && value !== null) {
    if (Array.isArray(value) || typeof value.toString !== "function" || !OBJECT_ID.test(value.toString())) {
      throw rejected("an object");
    }
    return value.toString();
  }
  if (typeof value !== "string") {
    throw rejected(typeof value === "function" ? "a function" : String(value));
  }
  if (value.trim() === "" || PLACEHOLDER.test(value)) {
    throw rejected(JSON.stringify(value));
  }
  // UTF-8 encodes every lone surrogate as the same bytes.
  if (/\p{Surrogate}/u.test(value)) {
    throw rejected("invalid Unicode");
  }
  const needsHash = /[^ -~]/.test(value) || value.startsWith(HASHED);
  return needsHash ? HASHED + createHash("sha256").update(value).digest("hex") : value;
}

function rejected(what: string): TypeError {
  return new TypeError(
    `scope returned ${what}, which does not identify a user: authenticate first, and return the user's ID (a string, safe integer, bigint, UUID or ObjectId)`,
  );
}
