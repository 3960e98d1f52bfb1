import {
  create,
  type DescMessage,
  type DescMethodUnary,
  fromBinary,
  type MessageShape,
  toBinary,
} from "@bufbuild/protobuf";
import type { Duration } from "@bufbuild/protobuf/wkt";
import { Cancelled, ClaimlockError } from "../errors.js";
import {
  CoordinationService,
  type PipelineRequest,
  PipelineRequestSchema,
  PipelineResponseSchema,
} from "../gen/claimlock/v1/coordination_pb.js";
import { onAbort, type Signal } from "../util/signals.js";
import { DeadlineTimer, now, toWire } from "../util/time.js";
import type { Connection } from "./connection.js";
import { encode } from "./encode.js";
import {
  CREDENTIAL_INVALID,
  DRAINING,
  deadlineExceeded,
  draining,
  fromCallError,
  neverSent,
  toClaimlockError,
  tooLarge,
  unknownOutcome,
} from "./failure.js";
import { GrpcStream, type GrpcStreamListener, MAX_MESSAGE, MAX_TIMEOUT } from "./grpc-stream.js";
import { detached } from "./trace.js";

/** How long to use unary RPCs after finding that the server does not implement Pipeline. */
const UNARY_FALLBACK_PERIOD = 60_000;
/** An idle stream is closed after one to two of these periods. */
const IDLE_TIMEOUT = 30_000;
/** Below the server's limit on in-flight requests per stream. */
const MAX_WAITERS_PER_STREAM = 9_000;

/** A response, an error, or undefined to fall back to a unary RPC. */
type CallResult<O extends DescMessage = DescMessage> = MessageShape<O> | ClaimlockError | undefined;

/**
 * Multiplexes calls over Pipeline streams. Calls that do not wait share one stream. Waiting calls use others, so that
 * they cannot block the release they are waiting for.
 *
 * Streams open on demand, and are replaced when they break or drain, or their session is retired. Calls on a broken
 * stream are retried like any other connection failure.
 */
export class Pipeline {
  readonly #connection: Connection;
  readonly #headers: () => Record<string, string>;
  #stream: CallStream | undefined;
  #waiterStreams: CallStream[] = [];
  /** Not a bigint, which is slow as the key of a map. */
  #lastRequestId = 0;
  #unaryUntil = 0;

  constructor(connection: Connection, headers: () => Record<string, string>) {
    this.#connection = connection;
    this.#headers = headers;
  }

  /** Sends one attempt of a call. Returns undefined if it must be sent as a unary RPC instead. */
  send<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    message: MessageShape<I>,
    trace: Record<string, string>,
    deadline: number,
    signal: Signal | undefined,
  ): Promise<CallResult<O>> | CallResult<O> {
    if (now() < this.#unaryUntil) {
      return undefined;
    }
    this.#lastRequestId += 1;
    const stream = waits(message) ? this.#waiterStream() : this.#mainStream();
    return stream.send(this.#lastRequestId, method, message, trace, deadline, signal) as
      | Promise<CallResult<O>>
      | CallResult<O>;
  }

  #mainStream(): CallStream {
    if (!this.#stream?.acceptsCalls) {
      this.#stream = this.#open();
    }
    return this.#stream;
  }

  #waiterStream(): CallStream {
    this.#waiterStreams = this.#waiterStreams.filter((stream) => stream.acceptsCalls);
    let available = this.#waiterStreams.find((stream) => stream.inFlight < MAX_WAITERS_PER_STREAM);
    if (available === undefined) {
      available = this.#open();
      this.#waiterStreams.push(available);
    }
    return available;
  }

  #open(): CallStream {
    const onUnimplemented = () => {
      this.#unaryUntil = now() + UNARY_FALLBACK_PERIOD;
    };
    return detached(() => new CallStream(this.#connection, this.#headers(), onUnimplemented));
  }
}

/** Whether the request may block on the server. */
function waits(message: object): boolean {
  const wait = "wait" in message ? (message.wait as Duration | undefined) : undefined;
  return wait !== undefined && (wait.seconds > 0n || wait.nanos > 0);
}

interface PendingCall {
  readonly method: DescMethodUnary;
  readonly deadline: number;
  readonly resolve: (result: CallResult) => void;
  readonly unlisten: (() => void) | undefined;
}

/** One stream, and the calls in flight on it. */
class CallStream implements GrpcStreamListener {
  #isRetired = false;
  readonly #connection: Connection;
  readonly #stream: GrpcStream;
  readonly #pending = new Map<number, PendingCall>();
  /** One timer for the earliest deadline. A timer per call would dominate the cost. */
  readonly #deadlineTimer: DeadlineTimer;
  #nextDeadline = Number.POSITIVE_INFINITY;
  readonly #idle: DeadlineTimer;
  #wasUsed = false;
  #isOpened = false;
  #hasResponse = false;
  readonly #onUnimplemented: () => void;

  constructor(connection: Connection, headers: Record<string, string>, onUnimplemented: () => void) {
    this.#connection = connection;
    this.#onUnimplemented = onUnimplemented;
    // Pending calls keep the process alive; an idle stream does not.
    this.#deadlineTimer = new DeadlineTimer({ keepsAlive: true, graceAfterStall: true }, () => this.#expireCalls());
    this.#idle = new DeadlineTimer({ keepsAlive: false }, () => this.#closeIfIdle());
    this.#idle.set(now() + IDLE_TIMEOUT);
    this.#stream = new GrpcStream(connection, CoordinationService.method.pipeline, headers, this);
  }

  send(
    requestId: number,
    method: DescMethodUnary,
    value: object,
    { traceparent, tracestate }: Record<string, string>,
    deadline: number,
    signal?: Signal,
  ): Promise<CallResult> | CallResult {
    const left = deadline - now();
    if (signal?.aborted) {
      return new Cancelled(signal.reason);
    }
    if (left <= 0) {
      return neverSent(this.#connection.label);
    }
    const timeout = toWire(Math.min(Math.max(1, left), MAX_TIMEOUT), "timeout");
    let message: Uint8Array;
    try {
      message = encode(PipelineRequestSchema, {
        $typeName: PipelineRequestSchema.typeName,
        requestId: BigInt(requestId),
        timeout,
        call: { case: method.localName, value } as PipelineRequest["call"],
        traceparent,
        tracestate,
      });
    } catch (error) {
      return toClaimlockError(error, this.#connection.label);
    }
    if (message.byteLength > MAX_MESSAGE) {
      return tooLarge(message.byteLength);
    }
    this.#wasUsed = true;
    this.#stream.send(requestId, message);
    return new Promise((resolve) => {
      const unlisten = signal && onAbort(signal, () => this.#cancel(requestId, new Cancelled(signal.reason)));
      this.#pending.set(requestId, { method, deadline, resolve, unlisten });
      if (deadline < this.#nextDeadline) {
        this.#nextDeadline = deadline;
        this.#deadlineTimer.set(deadline);
      }
    });
  }

  get acceptsCalls(): boolean {
    return !(this.#isRetired || this.#stream.session?.isRetired);
  }

  get inFlight(): number {
    return this.#pending.size;
  }

  onOpen(): void {
    this.#isOpened = true;
  }

  onMessage(message: Uint8Array): void {
    this.#hasResponse = true;
    // Copied, because decoded bytes fields would otherwise share a buffer with other calls' responses.
    const { requestId, result } = fromBinary(PipelineResponseSchema, new Uint8Array(message));
    const reason = result.case === "error" ? result.value.reason : "";
    // The call had no effect, and the credential may have been rotated since the stream opened.
    const isCredentialError = reason === CREDENTIAL_INVALID;
    if (isCredentialError || reason === DRAINING) {
      // In-flight calls finish here. New calls open a new stream with the current credential.
      this.#isRetired = true;
    }
    const id = Number(requestId);
    const method = this.#pending.get(id)?.method;
    if (result.case === "error") {
      this.#settle(id, isCredentialError ? undefined : fromCallError(result.value));
    } else if (method !== undefined) {
      this.#settle(id, result.case === method.localName ? result.value : unknownOutcome(method.name));
    }
  }

  onEnd(failure: ClaimlockError | undefined): void {
    this.#isRetired = true;
    this.#idle.clear();
    const result = this.#resultAfterEnd(failure);
    for (const requestId of [...this.#pending.keys()]) {
      this.#settle(requestId, result);
    }
  }

  /** The result for calls still pending when the stream ends. */
  #resultAfterEnd(failure: ClaimlockError | undefined): CallResult {
    if (failure === undefined) {
      return draining();
    }
    if (failure.kind === "UNIMPLEMENTED") {
      this.#onUnimplemented();
      return undefined;
    }
    const wasRefused = !this.#isOpened || (failure.nothingHappened && !this.#hasResponse);
    if (wasRefused && (failure.kind === "QUOTA" || failure.kind === "UNAUTHENTICATED")) {
      // The error concerns the stream or its credential, not an individual call.
      return undefined;
    }
    if (!this.#isOpened) {
      // No call was accepted, so each fails as a unary RPC would have.
      return failure;
    }
    switch (failure.kind) {
      case "UNAVAILABLE":
        return failure;
      case "INVALID":
        // The server could not decode a message, and it is unknown which one.
        return undefined;
      default:
        // A refused stream ran no calls. Otherwise their outcomes are unknown.
        return wasRefused ? failure : this.#broken(failure.message);
    }
  }

  #broken(why: string): ClaimlockError {
    return new ClaimlockError("UNAVAILABLE", `${this.#connection.label}: pipeline stream failed: ${why}`);
  }

  #settle(requestId: number, result: CallResult): void {
    // A cancelled call has already been removed.
    const pending = this.#pending.get(requestId);
    this.#pending.delete(requestId);
    if (this.#pending.size === 0) {
      this.#deadlineTimer.clear();
      this.#nextDeadline = Number.POSITIVE_INFINITY;
    }
    pending?.unlisten?.();
    pending?.resolve(result);
  }

  /** Fails a call, and either dequeues it or cancels it on the server. */
  #cancel(requestId: number, why: ClaimlockError): void {
    if (!this.#stream.cancelUnsent(requestId)) {
      const cancel = create(PipelineRequestSchema, {
        requestId: BigInt(requestId),
        call: { case: "cancel", value: {} },
      });
      this.#stream.send(requestId, toBinary(PipelineRequestSchema, cancel));
    }
    this.#settle(requestId, why);
  }

  #expireCalls(): void {
    const { label } = this.#connection;
    const { session } = this.#stream;
    const time = now();
    let next = Number.POSITIVE_INFINITY;
    for (const [requestId, { deadline }] of this.#pending) {
      if (deadline <= time) {
        this.#connection.reportFailure(session);
        this.#cancel(requestId, session === undefined ? neverSent(label) : deadlineExceeded(label));
      } else {
        next = Math.min(next, deadline);
      }
    }
    if (this.#pending.size > 0) {
      this.#nextDeadline = next;
      this.#deadlineTimer.set(next);
    }
  }

  #closeIfIdle(): void {
    if (this.#wasUsed || this.#pending.size > 0) {
      this.#wasUsed = false;
      this.#idle.set(now() + IDLE_TIMEOUT);
    } else {
      this.#isRetired = true;
      this.#stream.close();
    }
  }
}
