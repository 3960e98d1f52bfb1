import type { LockGrant } from "./effects/fence.js";
import { invalid } from "./util/invalid-argument.js";

/** The same in every client: `lock1:TENANT:MODE:LEASE_MS:TOKEN:RESOURCE`. */
const TICKET = /^lock1:([A-Za-z0-9._-]{0,64}):(exclusive|shared):([1-9][0-9]{0,7}):([\w-]{16,64}):([ -~]{1,255})$/;

export function formatTicket({ tenant, isShared, renewer, resource }: LockGrant, token: string): string {
  return ["lock1", tenant, isShared ? "shared" : "exclusive", Math.ceil(renewer.lease), token, resource].join(":");
}

export function parseTicket(ticket: string) {
  const match = TICKET.exec(ticket);
  if (match === null) {
    // Not quoted, because it holds the token.
    throw invalid("ticket", "malformed; pass the string that handOver() returned, unchanged");
  }
  const [, tenant = "", mode, lease, token = "", resource = ""] = match;
  return { tenant, mode: mode as "exclusive" | "shared", lease: Number(lease), token, resource };
}
