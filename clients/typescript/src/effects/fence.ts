import { ClaimlockError, LeaseLost } from "../errors.js";
import type { LeaseRenewer } from "../lease/renewer.js";
import { checkOptions } from "../util/check-options.js";
import { invalid } from "../util/invalid-argument.js";
import { driverOf } from "./drivers.js";
import { SCHEMA_VERSION, Sql, wholeMilliseconds } from "./sql.js";
import type { Database, TransactionOptions } from "./types.js";

export interface LockGrant {
  /** As the server resolved it. */
  readonly tenant: string | undefined;
  readonly resource: string;
  readonly fencingToken: bigint;
  readonly isShared: boolean;
  readonly renewer: LeaseRenewer;
}

/** Implements `Fence.fence`. The locks are in the order of acquisition. */
export async function fence(
  transaction: Database,
  locks: readonly LockGrant[],
  options: TransactionOptions = {},
): Promise<void> {
  checkOptions("fence", options, ["idleTimeout"]);
  const idleTimeout = wholeMilliseconds(options.idleTimeout, "idleTimeout");
  if (locks.length === 0) {
    return;
  }
  for (const { tenant, resource, isShared } of locks) {
    if (isShared) {
      throw invalid("mode", `fence needs exclusive locks, but ${JSON.stringify(resource)} is shared`);
    }
    if (!tenant) {
      throw new ClaimlockError("DEFECT", "the server sent no tenant for this lock");
    }
  }
  const knownLoss = () => locks.map(({ renewer }) => renewer.whyNotHeld()).find(Boolean);
  const sql = new Sql(driverOf(transaction).executor, {
    CL012: (message) => new LeaseLost(knownLoss()?.reason ?? "TAKEN_OVER", message),
  });
  await sql.execute("LOCK TABLE claimlock_fences IN ROW EXCLUSIVE MODE");
  for (const { tenant, resource, fencingToken, renewer } of locks) {
    // Checking the whole group for every lock would take quadratic time.
    const loss = renewer === locks.at(-1)?.renewer ? knownLoss() : renewer.whyNotHeld();
    const holder = {
      version: SCHEMA_VERSION,
      tenant,
      resource,
      token: String(fencingToken),
      // The database raises even a known loss, so that a caller who catches it cannot commit.
      is_held: loss === undefined,
      lease_ms: Math.ceil(renewer.lease),
      idle_timeout_ms: idleTimeout,
    };
    await sql.call("claimlock_fence", JSON.stringify(holder));
  }
}
