import type { DescMessage, MessageShape } from "@bufbuild/protobuf";
import { Code, ConnectError } from "@connectrpc/connect";
import { ClaimlockError, type ErrorKind, LeaseLost, type LossReason } from "../errors.js";
import { type CallError, type Lost, LossReason as WireReason } from "../gen/claimlock/v1/coordination_pb.js";
import { BadRequestSchema, ErrorInfoSchema, RetryInfoSchema } from "../gen/google/rpc/error_details_pb.js";
import { fromWire } from "../util/time.js";
import { NotConnected } from "./connection.js";

/** What to do about a failure, where the service's own text does not say. */
const ADVICE: Partial<Record<ErrorKind, string>> = {
  UNAUTHENTICATED: "set CLAIMLOCK_CREDENTIAL or CLAIMLOCK_CREDENTIAL_FILE to a valid credential",
  FORBIDDEN: "use a credential of this tenant that may make this call",
  QUOTA: "call less often, or have the quota raised",
  UNAVAILABLE: "try again later, and see what `claimlock doctor` finds",
  SEALING_KEY_GONE: "trying again does not help before the file of its sealing keys has that key again",
  RESPONSE_LOST: "trying again does not help; an operator resolves the claim",
  UNIMPLEMENTED: "the service is older than this client, or CLAIMLOCK_ENDPOINT is not that of its gRPC port",
  DEFECT: "what became of the call is unknown; repeat it with the same token, or report the defect",
};

const UNREACHABLE = "see that it runs (claimlock health) and that CLAIMLOCK_ENDPOINT is that of its gRPC port";

/** The error that a call failed with, in the service's own terms. */
export function failureOf(error: unknown, endpoint: string): ClaimlockError {
  if (error instanceof ClaimlockError) {
    return error;
  }
  const status = ConnectError.from(error, Code.Internal);
  if (!isOfService(status)) {
    return isOfTransport(status) ? unreachable(status, endpoint) : localFailure(status, endpoint);
  }
  const info = detail(status, ErrorInfoSchema);
  const retry = detail(status, RetryInfoSchema);
  const fields = detail(status, BadRequestSchema)?.fieldViolations ?? [];
  return told(status.code, status.rawMessage, {
    reason: info?.reason ?? "",
    retryAfter: retry?.retryDelay === undefined ? undefined : fromWire(retry.retryDelay),
    fields: fields.map(({ field, description }) => ({ field, description })),
    cause: status,
  });
}

/** The same of an error that came as an answer over a stream. */
export function failureOfAnswer({ code, message, reason, retryAfter }: CallError): ClaimlockError {
  return told(code, message, { reason, retryAfter: retryAfter === undefined ? undefined : fromWire(retryAfter) });
}

/** The reason of {@link unknownOutcome}. */
export const UNKNOWN_OUTCOME = "UNKNOWN_OUTCOME";

/** An answer that this client does not understand, which is never a grant. */
export function unknownOutcome(call: string): ClaimlockError {
  return new ClaimlockError(
    "DEFECT",
    `the service answered ${call} with an outcome that this client does not know: use a newer client`,
    { reason: UNKNOWN_OUTCOME },
  );
}

/** The reason where the caller's credential is good no longer, or never was. */
export const CREDENTIAL_INVALID = "CREDENTIAL_INVALID";

/** What no message can carry. */
export function tooLarge(size: number): ClaimlockError {
  return new ClaimlockError("INVALID", `a message of ${size} bytes is too large for a call: make it smaller`, {
    reason: "TOO_LARGE",
    nothingHappened: true,
  });
}

/** No answer came in time. */
export function deadlineExceeded(endpoint: string): ClaimlockError {
  return new ClaimlockError(
    "DEADLINE_EXCEEDED",
    `${endpoint}: no answer came in time, so what became of the call is unknown: repeat it with the same token`,
    { reason: TIME_IS_UP },
  );
}

/** There was no connection in time. */
export function neverSent(endpoint: string): ClaimlockError {
  return new ClaimlockError("UNAVAILABLE", `${endpoint}: no connection in time: ${UNREACHABLE}`, {
    reason: TIME_IS_UP,
    nothingHappened: true,
  });
}

/** The reason where a call's time was up. */
export const TIME_IS_UP = "DEADLINE_EXCEEDED";

/** A claim or lock is no longer held, by the service's word. */
export function lossOf(lost: Lost, what: string): LeaseLost {
  const reason = (WireReason[lost.reason] ?? "UNSPECIFIED") as keyof typeof WireReason;
  const known: LossReason = reason === "UNSPECIFIED" ? "UNKNOWN" : reason;
  const detail = lost.detail === "" ? known : lost.detail;
  return new LeaseLost(known, `${what} is lost: ${detail}`);
}

function told(
  code: number,
  message: string,
  details: {
    reason: string;
    retryAfter: number | undefined;
    fields?: { field: string; description: string }[];
    cause?: unknown;
  },
): ClaimlockError {
  const kind = kindOf(code, details.reason);
  const unsaid = (details.fields ?? []).filter(({ field }) => !message.includes(field));
  const named = unsaid.map(({ field, description }) => `${field}: ${description}`);
  const parts = [message, ...named, ...(ADVICE[kind] === undefined ? [] : [ADVICE[kind]])];
  // Others speak of quotas too, and only the service knows.
  const isUnsure = kind === "QUOTA" && details.reason !== "QUOTA_EXCEEDED";
  return new ClaimlockError(kind, parts.filter((part) => part !== "").join(": "), {
    ...details,
    nothingHappened: NOTHING_HAPPENED.has(kind) && !isUnsure,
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

function unreachable(status: ConnectError, endpoint: string): ClaimlockError {
  return new ClaimlockError("UNAVAILABLE", `${endpoint}: ${withCauses(status)}: ${UNREACHABLE}`, {
    cause: status,
    nothingHappened: causes(status).some((cause) => cause instanceof NotConnected),
  });
}

/** What Connect made itself, and not of a connection that broke. */
function localFailure(status: ConnectError, endpoint: string): ClaimlockError {
  const code = status.rawMessage.startsWith("HTTP ") ? status.code : Code.Internal;
  const isNoGrpc = code !== Code.Internal || status.rawMessage.startsWith("unsupported content type");
  if (!isNoGrpc) {
    return told(code, status.rawMessage, { reason: "", retryAfter: undefined, cause: status });
  }
  const kind = kindOf(code, "");
  const answer = `${endpoint}: what answers is no gRPC service (${status.rawMessage})`;
  return new ClaimlockError(kind === "DEFECT" ? "UNIMPLEMENTED" : kind, `${answer}: ${UNREACHABLE}`, {
    cause: status,
    nothingHappened: NOTHING_HAPPENED.has(kind),
  });
}

/** Whether the service, or a proxy that speaks gRPC, said it: only then it has a status of gRPC. */
function isOfService(status: ConnectError): boolean {
  return status.metadata.has("grpc-status");
}

/**
 * Whether it is certain that the connection could not be made, or broke under the call. Connect has no word of its own for that:
 * it tells a reset as `Aborted`, `Canceled` or `Internal`, and an answer that broke off as a fault in the protocol.
 */
function isOfTransport(status: ConnectError): boolean {
  return (
    causes(status).some((cause) => "code" in cause && typeof cause.code === "string" && isOfConnections(cause.code)) ||
    /^http\/2 stream closed with error code /.test(status.rawMessage) ||
    (/^protocol error: (missing|incomplete|promised)/.test(status.rawMessage) && status.code !== Code.Unimplemented) ||
    /^HTTP (429|502|503|504)$/.test(status.rawMessage)
  );
}

/** Of Node's error codes, those of sockets, of DNS, of TLS and of HTTP/2. */
function isOfConnections(code: string): boolean {
  return !/^ERR_(?!HTTP2_|STREAM_|TLS_|SSL_|SOCKET_)/.test(code);
}

function causes(error: Error): Error[] {
  const found: Error[] = [];
  for (let cause: unknown = error; cause instanceof Error && !found.includes(cause); cause = cause.cause) {
    found.push(cause);
    if (cause instanceof AggregateError) {
      found.push(...cause.errors.filter((inner) => inner instanceof Error));
    }
  }
  return found;
}

/** The text of an error alone may be empty: "connection refused" is somewhere in its causes. */
function withCauses(status: ConnectError): string {
  const texts = [
    status.rawMessage,
    ...causes(status)
      .slice(1)
      .map((cause) => cause.message),
  ];
  return texts.filter((text, at) => text !== "" && !texts.slice(0, at).some((one) => one.includes(text))).join(": ");
}

function detail<Desc extends DescMessage>(status: ConnectError, schema: Desc): MessageShape<Desc> | undefined {
  return status.findDetails(schema)[0];
}
