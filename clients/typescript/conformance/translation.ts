import {
  type Attempt,
  ClaimlockError,
  type ClaimRequest,
  type Effect,
  type Leader,
  type LeaseOverPolicyName,
  type LockOptions,
  StoredResponse,
} from "../src/index.js";

/** A command or result. */
export type Json = Record<string, unknown>;

export function claimOf(command: Json): ClaimRequest {
  return {
    key: String(command.key),
    ...("scope" in command && { scope: command.scope as string }),
    operation: text(command.operation),
    jsonBody: text(command.json),
    body: bytes(command.body),
    fingerprint: bytes(command.fingerprint),
    onLeaseOver: command.onLeaseOver as LeaseOverPolicyName,
    retention: number(command.retentionMs),
    ...grantOptions(command),
  };
}

export function lockOf(command: Json): LockOptions {
  return {
    mode: command.mode === "SHARED" ? "shared" : "exclusive",
    maxHolders: number(command.maxHolders),
    holdAtLeast: number(command.holdAtLeastMs),
    lockDelay: number(command.lockDelayMs),
    renew: command.renew !== false,
    standby: command.standby === true,
    ...grantOptions(command),
    // Cases do not wait by default.
    wait: number(command.waitMs) ?? 0,
  };
}

function grantOptions(command: Json) {
  return {
    token: text(command.token),
    holder: text(command.holder),
    lease: number(command.leaseMs),
    wait: number(command.waitMs),
    endOnClose: command.endOnClose === true,
    timeout: number(command.timeoutMs),
  };
}

export function responseOf({ response }: Json): StoredResponse | undefined {
  if (typeof response !== "object" || response === null) {
    return undefined;
  }
  const { status, headers, body } = response as { status?: number; headers?: [string, string][]; body?: string };
  return new StoredResponse(status ?? 0, bytes(body) ?? "", headers ?? []);
}

export function effectOf({ effect }: Json): Effect {
  switch (effect) {
    case "NONE":
      return "none";
    case undefined:
    case "UNKNOWN":
      return "unknown";
    default:
      throw new ClaimlockError("INVALID", "effect must be NONE or UNKNOWN");
  }
}

/** Encodes any outcome of `begin` other than a grant. */
export function refused(attempt: Exclude<Attempt, { outcome: "claimed" }>): Json {
  switch (attempt.outcome) {
    case "inFlight":
      return {
        outcome: "in_flight",
        retryAfterMs: Math.floor(attempt.retryAfter),
        leaseLeftMs: Math.floor(attempt.leaseLeft),
      };
    case "replay":
      return { outcome: "replay", response: attempt.response === undefined ? null : responseToJson(attempt.response) };
    case "mismatch":
      return { outcome: "mismatch", operation: attempt.operation };
    case "uncertain":
      return { outcome: "uncertain" };
    case "lost":
      return { outcome: "lost", reason: attempt.loss.reason };
  }
}

export function responseToJson({ status, headers, body }: StoredResponse): Json {
  return { status, headers, body: Buffer.from(body).toString("base64") };
}

export function leaderToJson(leader: Leader | null): Json | null {
  return leader && { ...leader, fencingToken: String(leader.fencingToken) };
}

function text(value: unknown): string | undefined {
  return typeof value === "string" ? value : undefined;
}

function number(value: unknown): number | undefined {
  return typeof value === "number" ? value : undefined;
}

function bytes(value: unknown): Uint8Array | undefined {
  return typeof value === "string" ? Buffer.from(value, "base64") : undefined;
}
