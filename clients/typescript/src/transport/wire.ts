import { createHash } from "node:crypto";
import { hostname } from "node:os";
import { types } from "node:util";
import { create } from "@bufbuild/protobuf";
import { type Timestamp, timestampDate } from "@bufbuild/protobuf/wkt";
import type { LockHolder } from "../errors.js";
import {
  LeaseOverPolicy,
  LockMode,
  type AcquireLockRequest as WireAcquireLockRequest,
  AcquireLockRequestSchema as WireAcquireLockRequestSchema,
  type ClaimRequest as WireClaimRequest,
  type LockHolder as WireLockHolder,
  type StoredResponse as WireResponse,
} from "../gen/claimlock/v1/coordination_pb.js";
import { scopeOf } from "../idempotency/scope.js";
import { type Bytes, type ClaimRequest, type LockOptions, leaseOverPolicy, StoredResponse } from "../types.js";
import { CALL_OPTIONS, checkOptions } from "../util/check-options.js";
import { typeName } from "../util/extended-json.js";
import { invalid } from "../util/invalid-argument.js";
import { fromWire, toWire } from "../util/time.js";

const POLICIES = { takeOver: LeaseOverPolicy.TAKE_OVER, markUncertain: LeaseOverPolicy.MARK_UNCERTAIN } as const;
const MODES = { exclusive: LockMode.EXCLUSIVE, shared: LockMode.SHARED } as const;
const GRANT_OPTIONS = ["token", "holder", "lease", "wait", "endOnClose", ...CALL_OPTIONS];
const LOCK_OPTIONS = [...GRANT_OPTIONS, "mode", "maxHolders", "holdAtLeast", "lockDelay", "renew", "standby"];
const CLAIM_OPTIONS = [
  ...["key", "scope", "operation", "json", "jsonBody", "body", "fingerprint"],
  ...["retention", "responseRetention", "onLeaseOver", ...GRANT_OPTIONS],
];
const MIDDLEWARE_OPTIONS = ["disconnected"];
/** The time for a holder that is cut off to stop. A lease that ends on disconnect ends before its holder notices. */
export const DEFAULT_LOCK_DELAY = { renewed: 5000, endOnClose: 10_000 };
const DEFAULT_HOLDER = `${hostName().replace(/[^ -~]/g, "?")} pid ${process.pid}`;

function hostName(): string {
  try {
    return hostname().slice(0, 240);
  } catch {
    return "unknown";
  }
}

/** Builds the protobuf request, except for `wait`. The messages of a short claim are literals: `create` is slow. */
export function claimRequest(request: ClaimRequest, tenant: string, token: string): WireClaimRequest {
  checkOptions("claim", request, CLAIM_OPTIONS, MIDDLEWARE_OPTIONS);
  return {
    $typeName: "claimlock.v1.ClaimRequest",
    tenant,
    scope: scopeOf(request),
    key: request.key ?? "",
    operation: request.operation ?? "",
    request: content(request),
    claimToken: token,
    holder: request.holder || DEFAULT_HOLDER,
    lease: toWire(request.lease, "lease"),
    retention: toWire(request.retention, "retention"),
    wait: undefined,
    onLeaseOver: POLICIES[leaseOverPolicy(request.onLeaseOver ?? missingPolicy())],
  };
}

function missingPolicy(): never {
  throw invalid(
    "onLeaseOver",
    'required, because failed work may have had its effect. Add onLeaseOver: "markUncertain" to reject retries until ' +
      'an operator resolves the claim, or onLeaseOver: "takeOver" to run the work again, as version 0.7.0 did',
  );
}

/** The name to send. Every client hashes the same names, so that they agree on the lock and its `fence` row. */
export function lockName(name: string): string {
  // An empty name, a control character or an unpaired surrogate is left for the server to refuse.
  if (/^[ -~]{0,255}$/.test(name) || /[\p{Cc}\p{Cs}]/u.test(name)) {
    return name;
  }
  return `utf8-sha256:${createHash("sha256").update(name).digest("hex")}`;
}

/** Builds the protobuf request, except for `wait`. */
export function lockRequest(
  resource: string,
  options: LockOptions,
  tenant: string,
  token: string,
): WireAcquireLockRequest {
  const hasDefaultDelay = options.lockDelay === undefined && options.renew !== false;
  const defaultDelay = DEFAULT_LOCK_DELAY[options.endOnClose ? "endOnClose" : "renewed"];
  return create(WireAcquireLockRequestSchema, {
    tenant,
    resource: lockName(resource),
    lockToken: token,
    holder: options.holder || DEFAULT_HOLDER,
    lease: toWire(options.lease, "lease"),
    mode: options.mode && oneOf(MODES, options.mode, "mode"),
    maxHolders: options.maxHolders ?? 0,
    holdAtLeast: toWire(options.holdAtLeast, "holdAtLeast"),
    lockDelay: toWire(options.lockDelay, "lockDelay"),
    defaultLockDelay: hasDefaultDelay ? toWire(defaultDelay, "lockDelay") : undefined,
    monitorWait: !options.standby && options.renew !== false,
  });
}

export function checkLockOptions(options: LockOptions): void {
  checkOptions("lock", options, LOCK_OPTIONS);
}

export function storedResponseToWire({ status, headers, body }: StoredResponse): WireResponse {
  return {
    $typeName: "claimlock.v1.StoredResponse",
    status: status ?? 0,
    headers: headers.map(([name, value]) => ({
      $typeName: "claimlock.v1.Header",
      name,
      value: Buffer.from(value, "latin1"),
    })),
    body: body ?? new Uint8Array(),
  };
}

export function storedResponseFromWire({ status, headers, body }: WireResponse): StoredResponse {
  const texts = headers.map(({ name, value }) => [name, Buffer.from(value).toString("latin1")] as const);
  return new StoredResponse(status, body, texts);
}

export function lockHolder({ holder, fencingToken, mode, heldFor, leaseLeft }: WireLockHolder): LockHolder {
  return {
    holder,
    fencingToken,
    mode: mode === LockMode.SHARED ? "shared" : "exclusive",
    heldFor: fromWire(heldFor),
    leaseLeft: fromWire(leaseLeft),
  };
}

export function date(timestamp: Timestamp | undefined): Date | undefined {
  return timestamp && timestampDate(timestamp);
}

export function bytes(value: Bytes, field: string): Uint8Array {
  if (typeof value === "string") {
    return Buffer.from(value, "utf8");
  }
  if (!types.isUint8Array(value)) {
    const hint = field === "body" || field === "jsonBody" ? "; pass other values as json" : "";
    throw invalid(field, `expected a string or Uint8Array, got ${typeName(value)}${hint}`);
  }
  return value;
}

function content({ jsonBody, body, fingerprint }: ClaimRequest): WireClaimRequest["request"] {
  if (jsonBody !== undefined) {
    return { case: "jsonBody", value: bytes(jsonBody, "jsonBody") };
  }
  if (body !== undefined) {
    return { case: "body", value: bytes(body, "body") };
  }
  return fingerprint === undefined
    ? { case: undefined }
    : { case: "fingerprint", value: bytes(fingerprint, "fingerprint") };
}

function oneOf<Names extends Record<string, number>>(names: Names, name: keyof Names & string, field: string): number {
  const number = names[name];
  if (number === undefined) {
    throw invalid(field, `unknown value ${JSON.stringify(name)}; expected one of: ${Object.keys(names).join(", ")}`);
  }
  return number;
}
