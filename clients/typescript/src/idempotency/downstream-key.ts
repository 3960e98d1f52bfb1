import { createHash } from "node:crypto";

const VERSION = "claimlock-downstream-1";

/**
 * Derives an idempotency key for a downstream service, identically in every client: the hex SHA-256 of the version,
 * tenant, scope, key and name, each prefixed with its UTF-8 length as a big-endian 64-bit integer.
 */
export function downstreamKey(tenant: string, scope: string, key: string, name: string): string {
  return hashParts([VERSION, tenant, scope, key, name]);
}

/** The hex SHA-256 of length-prefixed parts. */
export function hashParts(parts: readonly (string | Uint8Array)[]): string {
  const hash = createHash("sha256");
  for (const part of parts) {
    const bytes = Buffer.from(part);
    const length = Buffer.alloc(8);
    length.writeBigUInt64BE(BigInt(bytes.byteLength));
    hash.update(length).update(bytes);
  }
  return hash.digest("hex");
}
