import type { DescMessage, MessageShape } from "@bufbuild/protobuf";
import { Code, ConnectError } from "@connectrpc/connect";
import { ClaimlockError, type ErrorKind, LeaseLost, type LossReason } from "../errors.js";
import { type CallError, type Lost, LossReason as WireReason } from "../gen/claimlock/v1/coordination_pb.js";
import { BadRequestSchema, ErrorInfoSchema, RetryInfoSchema } from "../gen/google/rpc/error_details_pb.js";
import { fromWire } from "../util/time.js";

/** Suggested fixes, appended to the server's message. */
const HINTS: Partial<Record<ErrorKind, string>> = {
  UNAUTHENTICATED: "set CLAIMLOCK_CREDENTIAL or CLAIMLOCK_CREDENTIAL_FILE to a valid credential",
  FORBIDDEN: "use a credential with permission for this tenant and RPC",
  QUOTA: "reduce the request rate or raise the quota",
  UNAVAILABLE: "retry later, or diagnose with `claimlock doctor`",
  SEALING_KEY_GONE: "restore the encryption key to the server's sealing keys file before retrying",
  RESPONSE_LOST: "do not retry; an operator must resolve the claim",
  UNIMPLEMENTED: "upgrade the server, or check that CLAIMLOCK_ENDPOINT points to its gRPC port",
  DEFECT: "outcome unknown; retry with the same token, or report a bug",
};

const UNREACHABLE_HINT =
  "check that the server is running (claimlock health) and that CLAIMLOCK_ENDPOINT points to its gRPC port";

const TLS_HINT = "check the host name and the TLS settings (CLAIMLOCK_CA_FILE, CLAIMLOCK_CLIENT_CERT_FILE)";

/** Connecting failed, so nothing was sent. */
export class NotConnected extends Error {
  constructor(cause: unknown) {
    super("cannot connect", { cause });
  }
}

/** Converts a gRPC status, or a failure to encode a request or decode a response. */
export function toClaimlockError(error: unknown, endpoint: string): ClaimlockError {
  if (error instanceof ClaimlockError) {
    return error;
  }
  const status = ConnectError.from(error, Code.Internal);
  if (!hasGrpcStatus(status)) {
    return localFailure(status, endpoint);
  }
  const info = status.findDetails(ErrorInfoSchema).find(({ domain }) => domain === "claimlock");
  const retry = detail(status, RetryInfoSchema);
  const fields = detail(status, BadRequestSchema)?.fieldViolations ?? [];
  return statusError(status.code, status.rawMessage, {
    reason: info?.reason ?? "",
    notExecuted: info?.metadata.not_executed === "true",
    retryAfter: retry?.retryDelay === undefined ? undefined : fromWire(retry.retryDelay),
    fields: fields.map(({ field, description }) => ({ field, description })),
    cause: status,
  });
}

/** Converts a per-request error received on a stream. */
export function fromCallError(error: CallError): ClaimlockError {
  const { code, message, reason, retryAfter, notExecuted, invalidFields } = error;
  return statusError(code, message, {
    reason,
    notExecuted: notExecuted === true,
    retryAfter: retryAfter === undefined ? undefined : fromWire(retryAfter),
    fields: (invalidFields?.fields ?? []).map(({ field, description }) => ({ field, description })),
  });
}

/** The reason of {@link unknownOutcome}. */
export const UNKNOWN_OUTCOME = "UNKNOWN_OUTCOME";

/** The error for an unrecognised outcome, which must never be treated as a grant. */
export function unknownOutcome(call: string): ClaimlockError {
  return new ClaimlockError("DEFECT", `unknown outcome in ${call} response; upgrade this client`, {
    reason: UNKNOWN_OUTCOME,
  });
}

/** The reason for an invalid, expired or revoked credential. */
export const CREDENTIAL_INVALID = "CREDENTIAL_INVALID";

/** The reason with which the server asks for a call or stream to be resumed: routinely, and during a shutdown. */
export const DRAINING = "DRAINING";

/** The error that the server would have sent, had it not ended the call or stream with status OK. */
export function draining(): ClaimlockError {
  const message = "connection is draining; reconnect and retry";
  return statusError(Code.Unavailable, message, { reason: DRAINING, retryAfter: 100 });
}

/** The reason for a call that the server or this client has shed. */
export const OVERLOADED = "OVERLOADED";

/** The reason for a claim that is refused after a data loss. Its kind is `QUOTA`, although no quota is exceeded. */
export const DATA_LOSS_UNACKNOWLEDGED = "DATA_LOSS_UNACKNOWLEDGED";

export function tooLarge(size: number): ClaimlockError {
  return new ClaimlockError("INVALID", `request of ${size} bytes exceeds the maximum message size`, {
    reason: "TOO_LARGE",
    nothingHappened: true,
  });
}

export function deadlineExceeded(endpoint: string): ClaimlockError {
  return new ClaimlockError(
    "DEADLINE_EXCEEDED",
    `${endpoint}: deadline exceeded, outcome unknown; retry with the same token`,
    { reason: DEADLINE_EXCEEDED },
  );
}

/** The deadline passed before the request could be sent. */
export function neverSent(endpoint: string): ClaimlockError {
  return new ClaimlockError("UNAVAILABLE", `${endpoint}: connect timed out: ${UNREACHABLE_HINT}`, {
    reason: DEADLINE_EXCEEDED,
    nothingHappened: true,
  });
}

/** The reason for a client-side timeout. */
export const DEADLINE_EXCEEDED = "DEADLINE_EXCEEDED";

/** The holder has completed its own claim, normally in SQL, so its work need not stop. */
export class CompletedByHolder extends LeaseLost {}

/** Converts a loss reported by the server. */
export function toLeaseLost(lost: Lost, label: string): LeaseLost {
  const reason = (WireReason[lost.reason] ?? "UNSPECIFIED") as keyof typeof WireReason;
  const known: LossReason = reason === "UNSPECIFIED" ? "UNKNOWN" : reason;
  const detail = lost.detail === "" ? known : lost.detail;
  if (lost.completedByHolder) {
    return new CompletedByHolder(known, `${label} was already completed by its holder`);
  }
  return new LeaseLost(known, `${label} was lost: ${detail}`);
}

function statusError(
  code: number,
  message: string,
  details: {
    reason: string;
    notExecuted?: boolean;
    retryAfter: number | undefined;
    fields?: { field: string; description: string }[];
    cause?: unknown;
  },
): ClaimlockError {
  const kind = kindOf(code, details.reason);
  const unmentioned = (details.fields ?? []).filter(({ field }) => !message.includes(field));
  const named = unmentioned.map(({ field, description }) => `${field}: ${description}`);
  const hint = [DATA_LOSS_UNACKNOWLEDGED, "STORE_MAY_EVICT"].includes(details.reason) ? undefined : HINTS[kind];
  const parts = [message, ...named, hint ?? ""];
  // Proxies also return RESOURCE_EXHAUSTED. Only the server's own reason guarantees no effect.
  const isUnsure = kind === "QUOTA" && details.reason !== "QUOTA_EXCEEDED";
  const wasShed = details.notExecuted && details.reason === OVERLOADED;
  return new ClaimlockError(kind, parts.filter((part) => part !== "").join(": "), {
    ...details,
    nothingHappened: wasShed || (NOTHING_HAPPENED.has(kind) && !isUnsure),
  });
}

const NOTHING_HAPPENED: ReadonlySet<ErrorKind> = new Set([
  "INVALID",
  "UNAUTHENTICATED",
  "FORBIDDEN",
  "QUOTA",
  "UNIMPLEMENTED",
]);

function kindOf(code: number, reason: string): ErrorKind {
  switch (code) {
    case Code.InvalidArgument:
      return "INVALID";
    case Code.Unauthenticated:
      return "UNAUTHENTICATED";
    case Code.PermissionDenied:
      return "FORBIDDEN";
    case Code.ResourceExhausted:
      return "QUOTA";
    case Code.Unavailable:
      return reason === "RESPONSE_LOST" || reason === "SEALING_KEY_GONE" ? reason : "UNAVAILABLE";
    case Code.DeadlineExceeded:
      return "DEADLINE_EXCEEDED";
    case Code.Unimplemented:
      return "UNIMPLEMENTED";
    default:
      return "DEFECT";
  }
}

/** Connecting failed, the connection or stream broke, or a proxy reported a failure. */
export function unreachable(cause: unknown, endpoint: string): ClaimlockError {
  const message = describe(cause);
  const hint = /certificate/i.test(message) ? TLS_HINT : UNREACHABLE_HINT;
  return new ClaimlockError("UNAVAILABLE", `${endpoint}: ${message}: ${hint}`, {
    cause,
    nothingHappened: cause instanceof NotConnected,
  });
}

/** Whether a server or proxy responded with this outage, as opposed to a connection failure or a timeout. */
export function isRemoteOutage({ kind, reason, cause }: ClaimlockError): boolean {
  const isResponse = cause instanceof ConnectError || (typeof cause === "string" && cause.startsWith("HTTP "));
  return kind === "UNAVAILABLE" && (reason === "" ? isResponse : reason !== DEADLINE_EXCEEDED);
}

/** Converts an error that has no gRPC status. */
function localFailure(status: ConnectError, endpoint: string): ClaimlockError {
  const code = status.rawMessage.startsWith("HTTP ") ? status.code : Code.Internal;
  const isNotGrpc = code !== Code.Internal || status.rawMessage.startsWith("unsupported content type");
  if (!isNotGrpc) {
    return statusError(code, status.rawMessage, { reason: "", retryAfter: undefined, cause: status });
  }
  const kind = kindOf(code, "");
  const message = `${endpoint}: not a gRPC server (${status.rawMessage})`;
  return new ClaimlockError(kind === "DEFECT" ? "UNIMPLEMENTED" : kind, `${message}: ${UNREACHABLE_HINT}`, {
    cause: status,
    nothingHappened: NOTHING_HAPPENED.has(kind),
  });
}

/** Whether the error came from the server or a gRPC-aware proxy. */
function hasGrpcStatus(status: ConnectError): boolean {
  return status.metadata.has("grpc-status");
}

/** Joins the messages of an error and its causes. */
function describe(error: unknown): string {
  if (error instanceof AggregateError) {
    return [...new Set(error.errors.map(describe))].join("; ");
  }
  if (!(error instanceof Error)) {
    return String(error);
  }
  const cause = error.cause === undefined ? "" : describe(error.cause);
  return error.message.includes(cause) ? error.message : `${error.message}: ${cause}`;
}

function detail<Desc extends DescMessage>(status: ConnectError, schema: Desc): MessageShape<Desc> | undefined {
  return status.findDetails(schema)[0];
}
