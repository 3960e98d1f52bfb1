import { type DescMessage, type DescMethodUnary, type MessageShape, toBinary } from "@bufbuild/protobuf";
import type { Duration } from "@bufbuild/protobuf/wkt";
import { Cancelled, ClaimlockError } from "../errors.js";
import type { ResolvedSettings } from "../settings.js";
import type { Signal } from "../util/signals.js";
import { fromWire, now, sleep, toWire } from "../util/time.js";
import { Connection, laneOf } from "./connection.js";
import { DEADLINE_EXCEEDED, DRAINING, isRemoteOutage, NotConnected, OVERLOADED, tooLarge } from "./failure.js";
import { MAX_MESSAGE } from "./grpc-stream.js";
import { Limiter } from "./limiter.js";
import { Pipeline } from "./pipeline.js";
import { injectContext, prepareTraces } from "./trace.js";
import { DRAIN_OK, sendUnary } from "./unary.js";

/** The backoff ceiling starts here and doubles with each retry. */
const INITIAL_BACKOFF = 50;
export const MAX_BACKOFF = 2000;
/** Lower for waiting calls, because the server keeps a queue position for only 3 s. */
const MAX_WAITER_BACKOFF = 500;
/** If an attempt lasted longer than this, the server was responding to pings. */
const DEAD_CONNECTION_TIMEOUT = 6000;
/** The time limit of a non-waiting call's first attempts. */
const ATTEMPT_TIMEOUT = 2500;
/** Large requests get more time, because resending one that is only slow delays it further. */
const MIN_BYTES_PER_MILLISECOND = (512 * 1024) / 1000;
/** A call is not retried with less time left than this. */
const MIN_ATTEMPT_TIME = 20;
/** Smaller messages skip the exact size check. */
const SIZE_CHECK_THRESHOLD = 16 * 1024 * 1024;

export interface RpcOptions {
  timeout?: number | undefined;
  signal?: Signal | undefined;
  /** When the caller's whole wait ends, if it set one. */
  waitEnd?: number | undefined;
  /** Whether the client already has the grant that it requests. */
  isGranted?: boolean;
  /** Make one attempt, outside the concurrency limit. */
  isSpeculative?: boolean | undefined;
  /** Fail instead of waiting for a slot under the concurrency limit. */
  shedsAtOnce?: boolean;
  /** False for a background retry, which must let the process exit. */
  keepsAlive?: boolean;
  /** Receives failures that a wait keeps retrying, at most once per `timeout`. */
  onOutage?: ((error: ClaimlockError) => void) | undefined;
}

/** Sends unary RPCs with deadlines and retries. */
export class RpcClient {
  readonly settings: ResolvedSettings;
  readonly connection: Connection;
  readonly #pipeline: Pipeline | undefined;
  readonly #limiter = new Limiter();
  #isClosed = false;

  constructor(settings: ResolvedSettings) {
    this.settings = settings;
    this.connection = new Connection(settings, () => this.#limiter.isActive(now()));
    this.#pipeline = settings.pipeline ? new Pipeline(this.connection, () => this.streamHeaders()) : undefined;
    void prepareTraces();
  }

  close(): void {
    this.#isClosed = true;
    this.connection.close();
  }

  /** The metadata of a shared stream, which has no trace context but the `traceparent` setting. */
  streamHeaders(): Record<string, string> {
    return this.#headers(this.#traceSetting(), true);
  }

  #headers(trace: Record<string, string>, mayRotate: boolean): Record<string, string> {
    // A resumable client lets the server end its long requests with DRAINING, before a proxy times them out.
    const headers: Record<string, string> = { "user-agent": "claimlock-typescript", "claimlock-resumable": "true" };
    const credential = this.settings.credential.value;
    if (credential !== undefined) {
      headers.authorization = `Bearer ${credential}`;
    }
    if (mayRotate) {
      headers[DRAIN_OK] = "true";
    }
    return Object.assign(headers, trace);
  }

  #traceSetting(): Record<string, string> {
    const traceparent = this.settings.traceparent();
    return traceparent === undefined ? {} : { traceparent };
  }

  /**
   * Sends a request, retrying UNAVAILABLE, quota errors and timed-out attempts with the same token for up to `timeout`.
   * A request's `wait` extends the deadline, and each retry carries the remaining wait.
   */
  async call<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    message: MessageShape<I>,
    options: RpcOptions = {},
  ): Promise<MessageShape<O>> {
    const { timeout = this.settings.callTimeout, signal, waitEnd, isGranted, shedsAtOnce, onOutage } = options;
    const { keepsAlive = true, isSpeculative } = options;
    const bytes = bytesIn(message);
    this.#check(method.input, message, bytes, timeout, signal);
    const waiting = message as { wait?: Duration };
    const waits = fromWire(waiting.wait);
    const started = now();
    const waitsUntil = started + waits;
    const retries = new RetryBudget(timeout, waitsUntil + timeout, waits > 0, started, isGranted ? 0 : waitEnd);
    const isWatch = method.name === "WatchLock";
    const isUnaryOnly = isWatch || method.name === "TransferLock";
    const pipeline = isUnaryOnly || !keepsAlive || laneOf(method) === "renewals" ? undefined : this.#pipeline;
    const acquires = !isWatch && "wait" in method.input.field;
    let reportedAt = started;
    const isNewWork = acquires && waits === 0 && waitEnd === undefined && !isGranted && !isSpeculative;
    const limiter = isNewWork && this.settings.loadShedding ? this.#limiter : undefined;
    let earlier: ClaimlockError | undefined;
    const updateWait = () => {
      if (waits > 0) {
        const left = waitsUntil - now();
        // Copy the message: the previous attempt may still be sending it.
        message = { ...message, wait: left > 0 ? toWire(left, "wait") : undefined };
      }
    };
    for (let isFirst = true; ; isFirst = false) {
      const { limit } = retries;
      const arrived = now();
      if (isFirst && !shedsAtOnce && limiter?.isFull(arrived)) {
        await limiter.enqueue(limit, signal);
      } else {
        limiter?.start(arrived, isFirst);
      }
      const tried = now();
      const credential = this.settings.credential.generation;
      const tls = this.connection.tlsGeneration;
      const deadline = waits > 0 ? limit : attemptDeadline(started, tried, limit, bytes);
      let result: MessageShape<O> | ClaimlockError | undefined;
      try {
        const trace = this.#traceSetting();
        const injecting = "traceparent" in trace ? undefined : injectContext(trace);
        if (injecting !== undefined) {
          await injecting;
        }
        result = pipeline && (await pipeline.send(method, message, trace, deadline, signal));
        if (result === undefined) {
          if (pipeline !== undefined) {
            // Part of the wait may have been spent on the stream.
            updateWait();
          }
          const headers = this.#headers(trace, fromWire((message as typeof waiting).wait) > 0);
          result = await sendUnary(this.connection, method, message, headers, deadline, signal, keepsAlive);
        }
      } finally {
        limiter?.finish(now(), tried, result);
      }
      if (!(result instanceof ClaimlockError)) {
        return result;
      }
      if (result.kind === "UNAUTHENTICATED") {
        this.connection.reloadTls();
        if (this.settings.credential.hasRotatedSince(credential) || this.connection.tlsGeneration > tls) {
          // The request had no effect. Retry with the new credential or certificate.
          updateWait();
          continue;
        }
      }
      if (result.reason === OVERLOADED && !isNewWork) {
        // An earlier call may have left a queue position or a grant.
        result = copyError(result, { nothingHappened: false });
      }
      const failure = mergeFailures(result, earlier);
      if (pipeline !== undefined && result.reason === DRAINING && waits === 0 && earlier?.reason !== DRAINING) {
        // Streams drain routinely, which must not delay a call or use up a short deadline.
        earlier = failure;
        continue;
      }
      const isOverQuota = result.kind === "QUOTA" && result.retryAfter !== undefined;
      const isRetryable = isTimeout(result)
        ? deadline < limit || retries.outlastsOutages
        : result.kind === "UNAVAILABLE" || isOverQuota;
      if (result.reason === OVERLOADED && waitEnd !== undefined) {
        retries.extend(Math.min(now() + (result.retryAfter ?? 0), waitEnd));
      }
      const pause = isRetryable && !isSpeculative && !this.#isClosed ? retries.pause(tried, now(), result) : undefined;
      const isOverload = result.reason === OVERLOADED || (isTimeout(result) && this.#limiter.isActive(now()));
      if (pause === undefined || (isOverload && limiter?.mayRetry() === false)) {
        const noResponse = isTimeout(failure) || (failure.kind === "UNAVAILABLE" && failure.reason === "");
        const explained = acquires && noResponse ? this.#limiter.explain(now(), failure) : failure;
        const mayBeSettings = noResponse || failure.kind === "UNAUTHENTICATED";
        throw mayBeSettings ? this.#withIgnoredVariables(explained) : explained;
      }
      if (onOutage !== undefined && result.reason !== DRAINING && now() - reportedAt >= timeout) {
        reportedAt = now();
        onOutage(failure);
      }
      // A quota rejection has no effect, so keep the earlier failure.
      earlier = isOverQuota ? earlier : failure;
      await sleep(pause, signal, { keepsAlive });
      updateWait();
    }
  }

  #withIgnoredVariables(failure: ClaimlockError): ClaimlockError {
    const names = this.settings.ignoredVariables.join(", ");
    const message = `${failure.message}; new Claimlock() ignored ${names}: use Claimlock.fromEnv() to read the environment`;
    return names === "" ? failure : copyError(failure, { message });
  }

  #check(
    schema: DescMessage,
    message: MessageShape<DescMessage>,
    bytes: number,
    timeout: number,
    signal?: Signal,
  ): void {
    if (this.#isClosed) {
      throw clientClosed();
    }
    if (!Number.isFinite(timeout) || timeout <= 0) {
      throw invalidCall("INVALID_FIELD", `timeout must be a positive number of milliseconds, got ${timeout}`);
    }
    if (signal?.aborted) {
      throw new Cancelled(signal.reason, { nothingHappened: true });
    }
    if (bytes > SIZE_CHECK_THRESHOLD) {
      const size = toBinary(schema, message).byteLength;
      if (size > MAX_MESSAGE) {
        throw tooLarge(size);
      }
    }
  }
}

/** Limits an attempt, so that one frozen server cannot use up the call: 10 s is split into 2.5, 2.5 and 5 s. */
function attemptDeadline(started: number, tried: number, limit: number, bytes: number): number {
  const timeout = Math.max(ATTEMPT_TIMEOUT, bytes / MIN_BYTES_PER_MILLISECOND, tried - started);
  return limit - tried < 2 * timeout ? limit : tried + timeout;
}

/** Whether an attempt ran out of time, on the server or here, even before it was sent. */
function isTimeout({ kind, reason }: ClaimlockError): boolean {
  return kind === "DEADLINE_EXCEEDED" || reason === DEADLINE_EXCEEDED;
}

/** Combines the latest failure with that of an earlier attempt. */
function mergeFailures(failure: ClaimlockError, earlier: ClaimlockError | undefined): ClaimlockError {
  const hidesOverload = earlier?.reason === OVERLOADED && isTimeout(failure);
  if (earlier !== undefined && (failure.reason === DEADLINE_EXCEEDED || hidesOverload)) {
    // The earlier failure is more informative than a timeout.
    return copyError(earlier, { nothingHappened: earlier.nothingHappened && failure.nothingHappened });
  }
  // An earlier attempt may have taken effect even if this one did not.
  const isUnknown = earlier !== undefined && !earlier.nothingHappened;
  return isUnknown && failure.nothingHappened ? copyError(failure, { nothingHappened: false }) : failure;
}

export function copyError(
  failure: ClaimlockError,
  changes: Partial<Pick<ClaimlockError, "nothingHappened" | "message">>,
): ClaimlockError {
  const { nothingHappened = failure.nothingHappened, message = failure.message } = changes;
  if (failure instanceof Cancelled) {
    return new Cancelled(failure.cause, { nothingHappened });
  }
  const { kind, reason, retryAfter, fields, cause } = failure;
  return new ClaimlockError(kind, message, { reason, retryAfter, fields, cause, nothingHappened });
}

export function clientClosed(): ClaimlockError {
  return invalidCall("CLOSED", "client is closed; create a new one");
}

function invalidCall(reason: string, message: string): ClaimlockError {
  return new ClaimlockError("INVALID", message, { reason, nothingHappened: true });
}

/** The total size of a message's bytes fields, at any depth. */
function bytesIn(value: object | null): number {
  if (value instanceof Uint8Array) {
    return value.byteLength;
  }
  let sum = 0;
  for (const name in value) {
    const inner = value[name as keyof object];
    sum += typeof inner === "object" ? bytesIn(inner) : 0;
  }
  return sum;
}

/** Decides whether and when a call is retried. */
export class RetryBudget {
  readonly #callTimeout: number;
  limit: number;
  /** Whether the caller waits, and a failure has shown that the endpoint is right. */
  outlastsOutages = false;
  readonly #waits: boolean;
  readonly #waitEnd: number;
  #lastContact: number;
  #backoff = new Backoff();

  /** `waits` is whether this request waits. `waitEnd` ends the caller's whole wait, whose first request does not. */
  constructor(callTimeout: number, limit: number, waits: boolean, started = now(), waitEnd = 0) {
    this.#callTimeout = callTimeout;
    this.limit = limit;
    this.#waits = waits;
    this.#waitEnd = waitEnd;
    this.#lastContact = started;
  }

  /** Restarts the call timeout at `from`. */
  extend(from: number): void {
    this.#lastContact = Math.max(this.#lastContact, from);
    this.limit = Math.max(this.limit, from + this.#callTimeout);
  }

  /** The delay before the next attempt, or undefined to stop retrying. */
  pause(tried: number, at: number, failure: ClaimlockError): number | undefined {
    const wasWaiting = this.#waits && at - tried > DEAD_CONNECTION_TIMEOUT && !(failure.cause instanceof NotConnected);
    if (wasWaiting) {
      this.#lastContact = at;
      this.#backoff = new Backoff();
    }
    this.outlastsOutages ||= wasWaiting || ((this.#waits || at < this.#waitEnd) && isRemoteOutage(failure));
    if (this.outlastsOutages && (failure.kind === "UNAVAILABLE" || isTimeout(failure))) {
      // Only an outage restarts the call timeout, so quota rejections still end the wait.
      this.#lastContact = at + (failure.retryAfter ?? 0);
      this.limit = Math.max(this.limit, Math.min(this.#lastContact + this.#callTimeout, this.#waitEnd));
    }
    const deadline = Math.min(this.#lastContact + this.#callTimeout, this.limit);
    const pause = this.#backoff.next(failure.retryAfter, deadline - at, this.#waits ? MAX_WAITER_BACKOFF : MAX_BACKOFF);
    // An attempt that timed out has already waited.
    return pause !== undefined && isTimeout(failure) ? Math.max(0, pause - (at - tried)) : pause;
  }
}

/** Exponential backoff with full jitter. */
export class Backoff {
  #retries = 0;

  /**
   * Returns `retryAfter` plus jitter, or undefined if no time is left for another attempt. Jitter uses at most half of
   * the remaining time, so that retries continue until the deadline.
   */
  next(retryAfter: number | undefined, left: number, longest: number): number | undefined {
    const least = retryAfter ?? 0;
    const slack = left - least;
    if (slack < MIN_ATTEMPT_TIME) {
      return undefined;
    }
    const most = Math.min(INITIAL_BACKOFF * 2 ** Math.min(this.#retries, 16), longest, slack / 2);
    this.#retries += 1;
    return least + most * Math.random();
  }
}
