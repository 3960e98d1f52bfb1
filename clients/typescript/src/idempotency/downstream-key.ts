import { createHash } from "node:crypto";

const VERSION = "claimlock-downstream-1";

/**
 * A key for a service further on, the same in all clients of Claimlock: SHA-256, in hexadecimal digits, over the version, tenant,
 * scope, key and name, each preceded by its length in bytes of UTF-8 as 8 bytes, the highest first.
 */
export function downstreamKey(tenant: string, scope: string, key: string, name: string): string {
  const hash = createHash("sha256");
  for (const part of [VERSION, tenant, scope, key, name]) {
    const bytes = Buffer.from(part, "utf8");
    const length = Buffer.alloc(8);
    length.writeBigUInt64BE(BigInt(bytes.byteLength));
    hash.update(length).update(bytes);
  }
  return hash.digest("hex");
}
