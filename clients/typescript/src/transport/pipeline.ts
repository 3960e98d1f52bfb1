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
  type PipelineResponse,
  PipelineResponseSchema,
} from "../gen/claimlock/v1/coordination_pb.js";
import { onAbort } from "../util/signals.js";
import { Alarm, now, toWire } from "../util/time.js";
import type { Connection } from "./connection.js";
import {
  CREDENTIAL_INVALID,
  deadlineExceeded,
  failureOf,
  failureOfAnswer,
  tooLarge,
  unknownOutcome,
} from "./failure.js";
import { GrpcStream, type Hearer, MAX_MESSAGE } from "./grpc-stream.js";
import type { Caller } from "./rpc-client.js";

const PATH = `/${CoordinationService.typeName}/${CoordinationService.method.pipeline.name}`;
/** Where the service has no such streams, being older than this client say, it is asked for one again after this. */
const ASKED_FOR_AGAIN_AFTER = 60_000;
/** A stream is closed once it has had no call for so long, or for up to twice that. */
const CLOSED_AFTER = 30_000;
/** Calls that wait on one stream, at most: fewer than a service reads before it has answered some. */
const MOST_WAITING = 9_000;
/** The longest time that a call is given, as one by itself. */
const LONGEST_TIMEOUT = 99_999_999;
/** The reason of a call's error where the service is about to end. */
const DRAINING = "DRAINING";

/** What a call is told: its answer, why there is none, or nothing where it is to go by itself. */
type Told = PipelineResponse["result"] | ClaimlockError | undefined;

/**
 * Calls over streams, where the settings ask for that. All that are answered at once share one. Those that may wait have others, on
 * which they can fill all the room that there is without being in the way of what they wait for. Each stream is opened by the first
 * call for it, and by the next one after it broke or began to drain. Whatever waits for an answer on one that breaks fails as a call
 * does whose connection broke, and is tried again like that.
 */
export class Pipeline {
  readonly #caller: Caller;
  readonly #connection: Connection;
  #stream: CallStream | undefined;
  #ofThoseThatWait: CallStream[] = [];
  #lastRequestId = 0n;
  /** Until then all calls go by themselves. */
  #aloneUntil = 0;

  constructor(caller: Caller, connection: Connection) {
    this.#caller = caller;
    this.#connection = connection;
  }

  /** What comes of a call over the stream. Nothing where it is to go by itself. */
  async ask<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    message: MessageShape<I>,
    limit: number,
    signal: AbortSignal | undefined,
  ): Promise<MessageShape<O> | ClaimlockError | undefined> {
    if (now() < this.#aloneUntil) {
      return undefined;
    }
    this.#lastRequestId += 1n;
    const call = { case: method.localName, value: message } as unknown as PipelineRequest["call"];
    const stream = waits(message) ? this.#streamToWaitOn() : this.#streamOfOthers();
    const told = await stream.ask(this.#lastRequestId, call, limit, signal);
    if (told === undefined || told instanceof ClaimlockError) {
      return told;
    }
    if (told.case === "error") {
      return failureOfAnswer(told.value);
    }
    return told.case === method.localName ? (told.value as unknown as MessageShape<O>) : unknownOutcome(method.name);
  }

  #streamOfOthers(): CallStream {
    if (!this.#stream?.takesMore) {
      this.#stream = this.#open();
    }
    return this.#stream;
  }

  /** One with room for another call that waits. */
  #streamToWaitOn(): CallStream {
    this.#ofThoseThatWait = this.#ofThoseThatWait.filter((stream) => stream.takesMore);
    let withRoom = this.#ofThoseThatWait.find((stream) => stream.inFlight < MOST_WAITING);
    if (withRoom === undefined) {
      withRoom = this.#open();
      this.#ofThoseThatWait.push(withRoom);
    }
    return withRoom;
  }

  #open(): CallStream {
    return new CallStream(this.#caller, this.#connection, () => {
      this.#aloneUntil = now() + ASKED_FOR_AGAIN_AFTER;
    });
  }
}

/** Whether a call may be answered late, because of others. */
function waits(message: object): boolean {
  const wait = "wait" in message ? (message.wait as Duration | undefined) : undefined;
  return wait !== undefined && (wait.seconds > 0n || wait.nanos > 0);
}

/** A call that waits for its answer. */
interface Asked {
  readonly limit: number;
  readonly tell: (told: Told) => void;
}

/** One stream, and the calls in flight on it. */
class CallStream implements Hearer {
  takesMore = true;
  readonly #endpoint: string;
  readonly #stream: GrpcStream;
  readonly #asked = new Map<bigint, Asked>();
  /** One for all calls, set for the first of them to be late: a timer for each would cost more than all else here. */
  readonly #late: Alarm;
  #lateAt = Number.POSITIVE_INFINITY;
  readonly #idle: Alarm;
  #wasUsed = false;
  #isOpened = false;
  #isHeard = false;
  readonly #isUnknown: () => void;

  /** Opens it. `isUnknown` is called where the service has no such streams. */
  constructor(caller: Caller, connection: Connection, isUnknown: () => void) {
    this.#endpoint = caller.endpoint;
    this.#isUnknown = isUnknown;
    // Whoever waits for an answer keeps the process from ending, and the stream does not.
    this.#late = new Alarm({ keepsAlive: true, isPatient: true }, () => this.#tellTheLate());
    this.#idle = new Alarm({ keepsAlive: false }, () => this.#lookWhetherItIsUsed());
    this.#idle.set(now() + CLOSED_AFTER);
    this.#stream = new GrpcStream(connection, PATH, caller.headers(), this);
  }

  ask(requestId: bigint, call: PipelineRequest["call"], limit: number, signal?: AbortSignal): Promise<Told> | Told {
    const left = limit - now();
    if (signal?.aborted) {
      return new Cancelled(signal.reason);
    }
    if (left <= 0) {
      return deadlineExceeded(this.#endpoint);
    }
    const timeout = toWire(Math.min(Math.max(1, left), LONGEST_TIMEOUT), "timeout");
    let message: Uint8Array;
    try {
      message = toBinary(PipelineRequestSchema, {
        $typeName: PipelineRequestSchema.typeName,
        requestId,
        timeout,
        call,
      });
    } catch (error) {
      return failureOf(error, this.#endpoint);
    }
    if (message.byteLength > MAX_MESSAGE) {
      return tooLarge(message.byteLength);
    }
    this.#wasUsed = true;
    this.#stream.send(requestId, message);
    return new Promise((resolve) => {
      const unlisten = onAbort(signal, () => this.#giveUp(requestId, new Cancelled(signal?.reason)));
      const tell = (told: Told) => {
        unlisten();
        resolve(told);
      };
      this.#asked.set(requestId, { limit, tell });
      if (limit < this.#lateAt) {
        this.#lateAt = limit;
        this.#late.set(limit);
      }
    });
  }

  get inFlight(): number {
    return this.#asked.size;
  }

  opened(): void {
    this.#isOpened = true;
  }

  heard(message: Uint8Array): void {
    this.#isHeard = true;
    const { requestId, result } = fromBinary(PipelineResponseSchema, message);
    const reason = result.case === "error" ? result.value.reason : "";
    // The client may have another credential by now, and nothing was done for this one.
    const isOfCredential = reason === CREDENTIAL_INVALID;
    if (isOfCredential || reason === DRAINING) {
      // The others on it finish; whoever comes from now on finds a new one, perhaps with a new credential.
      this.takesMore = false;
    }
    this.#tell(requestId, isOfCredential ? undefined : result);
  }

  ended(error: unknown): void {
    this.takesMore = false;
    this.#idle.clear();
    const told = this.#whatIsToldOf(error);
    for (const requestId of [...this.#asked.keys()]) {
      this.#tell(requestId, told);
    }
  }

  /** What its end means for those that wait on it. */
  #whatIsToldOf(error: unknown): Told {
    if (error === undefined) {
      return this.#broken("the service closed it");
    }
    const failure = failureOf(error, this.#endpoint);
    if (failure.kind === "UNIMPLEMENTED") {
      this.#isUnknown();
      return undefined;
    }
    const wasRefused = !this.#isOpened || (failure.nothingHappened && !this.#isHeard);
    if (wasRefused && (failure.kind === "QUOTA" || failure.kind === "UNAUTHENTICATED")) {
      // That is of the stream, or of the credential that it was opened with, and not of any call.
      return undefined;
    }
    if (!this.#isOpened) {
      // Nothing was taken: each call fails as it would have by itself.
      return failure;
    }
    switch (failure.kind) {
      case "UNAVAILABLE":
        return failure;
      case "INVALID":
        // Something on it could not be read, and nobody knows which call that was.
        return undefined;
      default:
        // One that was refused as a whole took no call. Any other end says nothing of what became of each.
        return wasRefused ? failure : this.#broken(failure.message);
    }
  }

  #broken(why: string): ClaimlockError {
    return new ClaimlockError("UNAVAILABLE", `${this.#endpoint}: the stream that carries calls broke: ${why}`);
  }

  #tell(requestId: bigint, told: Told): void {
    // Whoever gave up does not wait any more.
    const asked = this.#asked.get(requestId);
    this.#asked.delete(requestId);
    if (this.#asked.size === 0) {
      this.#late.clear();
      this.#lateAt = Number.POSITIVE_INFINITY;
    }
    asked?.tell(told);
  }

  /** Takes a call back, or has the service do so that was sent it, and tells whoever made it. */
  #giveUp(requestId: bigint, why: ClaimlockError): void {
    if (!this.#stream.takeBack(requestId)) {
      const cancel = create(PipelineRequestSchema, { requestId, call: { case: "cancel", value: {} } });
      this.#stream.send(requestId, toBinary(PipelineRequestSchema, cancel));
    }
    this.#tell(requestId, why);
  }

  #tellTheLate(): void {
    const time = now();
    let next = Number.POSITIVE_INFINITY;
    for (const [requestId, { limit }] of this.#asked) {
      if (limit <= time) {
        this.#giveUp(requestId, deadlineExceeded(this.#endpoint));
      } else {
        next = Math.min(next, limit);
      }
    }
    if (this.#asked.size > 0) {
      this.#lateAt = next;
      this.#late.set(next);
    }
  }

  #lookWhetherItIsUsed(): void {
    if (this.#wasUsed || this.#asked.size > 0) {
      this.#wasUsed = false;
      this.#idle.set(now() + CLOSED_AFTER);
    } else {
      this.takesMore = false;
      this.#stream.close();
    }
  }
}
