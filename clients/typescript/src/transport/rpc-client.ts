import { type DescMessage, type DescMethodUnary, type MessageShape, toBinary } from "@bufbuild/protobuf";
import type { Duration } from "@bufbuild/protobuf/wkt";
import type { Transport } from "@connectrpc/connect";
import { createGrpcTransport } from "@connectrpc/connect-node";
import { Cancelled, ClaimlockError } from "../errors.js";
import type { CheckedSettings } from "../settings.js";
import type { CallOptions } from "../types.js";
import { onAbort } from "../util/signals.js";
import { Alarm, fromWire, now, sleep, throwIfAborted, toWire } from "../util/time.js";
import { Connection } from "./connection.js";
import { deadlineExceeded, failureOf, neverSent, TIME_IS_UP, tooLarge } from "./failure.js";
import { MAX_MESSAGE } from "./grpc-stream.js";
import { Pipeline } from "./pipeline.js";
import { activeContext, prepareTraces } from "./trace.js";

/** The pause before the first repeat at most, which doubles with each, up to the last. */
const FIRST_PAUSE = 50;
export const LONGEST_PAUSE = 2000;
/** The same for a call that waits: a place in a queue is kept for three seconds for the same token to come back to. */
const LONGEST_PAUSE_OF_A_WAITER = 500;
/** A try that lasted for longer was on a connection over which the service answered pings. */
const IS_FOUND_DEAD_WITHIN = 6000;
/** With less time than this a call is not tried again. */
const SHORTEST_TRY = 20;
/** Below this, a message is not measured before it is sent. */
const SURELY_SMALL = 16 * 1024 * 1024;
/** The longest timeout that a gRPC header has room for in milliseconds. */
const LONGEST_TIMEOUT = 99_999_999;

/** Makes calls: each with a deadline, and repeated with the same token where the service is away. */
export class Caller {
  readonly settings: CheckedSettings;
  readonly #connection: Connection;
  readonly transport: Transport;
  /** Only where calls go over it. */
  readonly #pipeline: Pipeline | undefined;
  #isClosed = false;

  constructor(settings: CheckedSettings) {
    this.settings = settings;
    this.#connection = new Connection(settings);
    this.transport = createGrpcTransport({
      baseUrl: settings.endpoint.origin,
      sessionManager: this.#connection,
      readMaxBytes: MAX_MESSAGE,
      writeMaxBytes: MAX_MESSAGE,
      acceptCompression: [],
    });
    this.#pipeline = settings.pipeline ? new Pipeline(this, this.#connection) : undefined;
    prepareTraces();
  }

  get endpoint(): string {
    return this.settings.endpoint.origin;
  }

  close(): void {
    this.#isClosed = true;
    this.#connection.close();
  }

  /** The headers that say who asks. */
  headers(): Headers {
    const headers = new Headers({ "user-agent": "claimlock-typescript" });
    const credential = this.settings.credential.value;
    if (credential !== undefined) {
      headers.set("authorization", `Bearer ${credential}`);
    }
    const traceparent = this.settings.traceparent();
    if (traceparent !== undefined) {
      headers.set("traceparent", traceparent);
    }
    return headers;
  }

  /**
   * Calls until an answer comes, or the service has not been heard of, or its tenant over a quota, for as long as a call may
   * take. A call that waits waits that much longer, and a repeat of it for as long as is left.
   */
  async call<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    message: MessageShape<I>,
    { timeout = this.settings.callTimeout, signal }: CallOptions = {},
  ): Promise<MessageShape<O>> {
    this.#check(method.input, message, timeout, signal);
    const waiting = message as { wait?: Duration };
    const waits = fromWire(waiting.wait);
    const waitsUntil = now() + waits;
    const limit = waitsUntil + timeout;
    const tries = new Tries(timeout, limit, waits > 0);
    let earlier: ClaimlockError | undefined;
    const waitLess = () => {
      if (waits > 0) {
        const left = waitsUntil - now();
        // A new message each time: the one before may still be on its way.
        message = { ...message, wait: left > 0 ? toWire(left, "wait") : undefined };
      }
    };
    for (;;) {
      const tried = now();
      const credential = this.settings.credential.number;
      let answer = await this.#pipeline?.ask(method, message, limit, signal);
      if (answer === undefined) {
        if (this.#pipeline !== undefined) {
          // It may have waited on the stream.
          waitLess();
        }
        answer = await this.#try(method, message, limit, signal);
      }
      if (!(answer instanceof ClaimlockError)) {
        return answer;
      }
      if (answer.kind === "UNAUTHENTICATED" && this.settings.credential.isRenewedSince(credential)) {
        // Nothing was done for it, and the next try goes with the new one.
        waitLess();
        continue;
      }
      const failure = afterOthers(answer, earlier);
      // Over a quota the service says when there is room again.
      const isOverQuota = answer.kind === "QUOTA" && answer.retryAfter !== undefined;
      const isWorthIt = (answer.kind === "UNAVAILABLE" || isOverQuota) && !this.#isClosed;
      const pause = isWorthIt ? tries.pause(tried, now(), answer.retryAfter) : undefined;
      if (pause === undefined) {
        throw failure;
      }
      // And nothing happened.
      earlier = isOverQuota ? earlier : failure;
      await sleep(pause, signal);
      waitLess();
    }
  }

  #check(schema: DescMessage, message: MessageShape<DescMessage>, timeout: number, signal?: AbortSignal): void {
    if (this.#isClosed) {
      throw refused("CLOSED", "this client was closed: make a new one");
    }
    if (!Number.isFinite(timeout) || timeout <= 0) {
      throw refused("INVALID_FIELD", `timeout is ${timeout}: give it in milliseconds, more than 0`);
    }
    if (signal?.aborted) {
      throw new Cancelled(signal.reason, { nothingHappened: true });
    }
    if (bytesIn(message) > SURELY_SMALL) {
      const size = toBinary(schema, message).byteLength;
      if (size > MAX_MESSAGE) {
        throw tooLarge(size);
      }
    }
  }

  async #try<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    message: MessageShape<I>,
    limit: number,
    signal: AbortSignal | undefined,
  ): Promise<MessageShape<O> | ClaimlockError> {
    const ending = new AbortController();
    let isLate = false;
    const deadline = new Alarm({ keepsAlive: true, isPatient: true }, () => {
      isLate = true;
      ending.abort();
    });
    const unlisten = onAbort(signal, () => ending.abort());
    deadline.set(limit);
    const requests = this.#connection.requests;
    const late = () => (this.#connection.requests > requests ? deadlineExceeded : neverSent)(this.endpoint);
    try {
      const headers = this.headers();
      if (!headers.has("traceparent")) {
        for (const [name, value] of Object.entries(await activeContext())) {
          headers.set(name, value);
        }
      }
      throwIfAborted(signal);
      const left = limit - now();
      if (left <= 0) {
        return neverSent(this.endpoint);
      }
      headers.set("grpc-timeout", `${Math.min(Math.max(1, Math.floor(left)), LONGEST_TIMEOUT)}m`);
      const init = message as Parameters<typeof this.transport.unary<I, O>>[4];
      const response = await this.transport.unary(method, ending.signal, undefined, headers, init);
      return response.message;
    } catch (error) {
      if (signal?.aborted) {
        return new Cancelled(signal.reason);
      }
      const failure = isLate ? late() : failureOf(error, this.endpoint);
      // The service ends a call on its own where it was cut off by the time that it was given.
      return failure.kind === "DEFECT" && now() >= limit ? late() : failure;
    } finally {
      deadline.clear();
      unlisten();
    }
  }
}

/** A failure of a call that was tried before. */
function afterOthers(failure: ClaimlockError, earlier: ClaimlockError | undefined): ClaimlockError {
  if (earlier !== undefined && failure.reason === TIME_IS_UP) {
    // Why the tries before failed says more than that the time is up.
    return copied(earlier, { nothingHappened: earlier.nothingHappened && failure.nothingHappened });
  }
  // What became of an earlier try is unknown, whatever this one was told.
  const isUnknown = earlier !== undefined && !earlier.nothingHappened;
  return isUnknown && failure.nothingHappened ? copied(failure, { nothingHappened: false }) : failure;
}

/** The same failure, with what is known of its effect. */
export function copied(failure: ClaimlockError, { nothingHappened }: { nothingHappened: boolean }): ClaimlockError {
  if (failure instanceof Cancelled) {
    return new Cancelled(failure.cause, { nothingHappened });
  }
  const { kind, message, reason, retryAfter, fields, cause } = failure;
  return new ClaimlockError(kind, message, { reason, retryAfter, fields, cause, nothingHappened });
}

function refused(reason: string, message: string): ClaimlockError {
  return new ClaimlockError("INVALID", message, { reason, nothingHappened: true });
}

/** The bytes that a message holds in fields of bytes, wherever they are. */
function bytesIn(value: unknown): number {
  if (value instanceof Uint8Array) {
    return value.byteLength;
  }
  return typeof value === "object" && value !== null
    ? Object.values(value).reduce<number>((sum, inner) => sum + bytesIn(inner), 0)
    : 0;
}

/** How long a call is tried. */
export class Tries {
  readonly #callTimeout: number;
  readonly #limit: number;
  readonly #waits: boolean;
  #heard: number;
  #pauses = new Pauses();

  /** The service may not be unheard of for longer than the call timeout; whatever is heard, it ends at the limit. */
  constructor(callTimeout: number, limit: number, waits: boolean, started = now()) {
    this.#callTimeout = callTimeout;
    this.#limit = limit;
    this.#waits = waits;
    this.#heard = started;
  }

  /** The pause after a try that failed, if there is to be another. */
  pause(tried: number, at: number, askedFor: number | undefined): number | undefined {
    if (this.#waits && at - tried > IS_FOUND_DEAD_WITHIN) {
      this.#heard = at;
      this.#pauses = new Pauses();
    }
    const giveUp = Math.min(this.#heard + this.#callTimeout, this.#limit);
    return this.#pauses.next(askedFor, giveUp - at, this.#waits ? LONGEST_PAUSE_OF_A_WAITER : LONGEST_PAUSE);
  }
}

/** The pauses between repeats: random, so that callers who failed together do not come back together. */
export class Pauses {
  #repeats = 0;

  /**
   * No shorter than what the service asked for. None where no time is left for another try; before that, what is left is halved
   * at most, as it is worth trying to its end.
   */
  next(askedFor: number | undefined, left: number, longest: number): number | undefined {
    const least = askedFor ?? 0;
    const room = left - least;
    if (room < SHORTEST_TRY) {
      return undefined;
    }
    const most = Math.min(FIRST_PAUSE * 2 ** Math.min(this.#repeats, 16), longest, room / 2);
    this.#repeats += 1;
    return least + most * Math.random();
  }
}
