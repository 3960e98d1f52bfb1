import type { Transport } from "@connectrpc/connect";
import type { ClaimlockError } from "../errors.js";
import {
  CoordinationService,
  type KeepAliveRequest,
  type KeepAliveResponse,
} from "../gen/claimlock/v1/coordination_pb.js";
import { failureOf } from "../transport/failure.js";
import { Alarm, now } from "../util/time.js";

/** A stream counts as broken where something was not answered for so long. Leases do not wait for that. */
const SILENT_AFTER = 10_000;
/** A stream that fell silent is left open for so long, as its leases could end with it: meanwhile they go to the next. */
const LEFT_OPEN_FOR = 3000;

/** How a stream came to its end. */
export type End =
  /** The service, or the connection, is about to end. Its leases stand. */
  | { readonly by: "draining" }
  /** By the service, without a word. */
  | { readonly by: "closed" }
  | { readonly by: "failed"; readonly failure: ClaimlockError }
  /** Something was not answered for too long. */
  | { readonly by: "silent" }
  /** There is no lease any more. */
  | { readonly by: "idle" };

/** How far a stream has come: whether the service took it, and whether it has said something on it. */
export type State = "opening" | "opened" | "heard";

/** Who holds a stream, and is told what comes over it. */
export interface Listener {
  opened(): void;
  heard(message: KeepAliveResponse): void;
  ended(end: End): void;
}

/** One KeepAlive stream. */
export class Stream {
  state: State = "opening";
  readonly #outgoing = new Outgoing<KeepAliveRequest>();
  readonly #ending = new AbortController();
  /** When what is not answered yet was sent, by its number: the first one has waited longest. */
  readonly #waiting = new Map<bigint, { sent: number; answered: (answer: KeepAliveResponse | undefined) => void }>();
  readonly #openedAt = now();
  readonly #silence: Alarm;
  readonly #listener: Listener;
  readonly #endpoint: string;
  #isOver = false;

  constructor(transport: Transport, headers: Headers, endpoint: string, listener: Listener) {
    this.#listener = listener;
    this.#endpoint = endpoint;
    this.#silence = new Alarm({ keepsAlive: false, isPatient: true }, () => this.#lookForSilence());
    this.#lookForSilence();
    void this.#run(transport, headers);
  }

  /** Sends a message. Undefined where the stream ended before it was answered. */
  ask(message: KeepAliveRequest): Promise<KeepAliveResponse | undefined> {
    if (this.#isOver) {
      return Promise.resolve(undefined);
    }
    this.#outgoing.push(message);
    return new Promise((answered) => {
      this.#waiting.set(message.requestId, { sent: now(), answered });
      if (this.#waiting.size === 1) {
        this.#lookForSilence();
      }
    });
  }

  /** Ends it. Whoever waits for an answer is told that there will be none. */
  end(end: End): void {
    if (this.#isOver) {
      return;
    }
    this.#isOver = true;
    this.#silence.clear();
    if (end.by === "silent") {
      setTimeout(() => this.#drop(), LEFT_OPEN_FOR).unref();
    } else {
      this.#drop();
    }
    for (const { answered } of this.#waiting.values()) {
      answered(undefined);
    }
    this.#waiting.clear();
    this.#listener.ended(end);
  }

  #drop(): void {
    this.#outgoing.end();
    this.#ending.abort();
  }

  async #run(transport: Transport, headers: Headers): Promise<void> {
    try {
      const { keepAlive } = CoordinationService.method;
      const signal = this.#ending.signal;
      const opened = await transport.stream(keepAlive, signal, undefined, headers, this.#outgoing);
      if (this.#isOver) {
        return;
      }
      this.state = "opened";
      this.#listener.opened();
      for await (const message of opened.message) {
        if (this.#isOver) {
          return;
        }
        this.#hear(message);
      }
      this.end({ by: "closed" });
    } catch (error) {
      this.end({ by: "failed", failure: failureOf(error, this.#endpoint) });
    }
  }

  #hear(message: KeepAliveResponse): void {
    if (message.outcome.case === "draining") {
      this.end({ by: "draining" });
      return;
    }
    this.state = "heard";
    const waiting = this.#waiting.get(message.requestId);
    this.#waiting.delete(message.requestId);
    this.#lookForSilence();
    this.#listener.heard(message);
    waiting?.answered(message);
  }

  #lookForSilence(): void {
    const [first] = this.#waiting.values();
    const since = first?.sent ?? (this.state === "opening" ? this.#openedAt : undefined);
    if (since === undefined) {
      this.#silence.clear();
    } else if (now() >= since + SILENT_AFTER) {
      this.end({ by: "silent" });
    } else {
      this.#silence.set(since + SILENT_AFTER);
    }
  }
}

/** What is sent, in order, as whoever sends takes it. */
class Outgoing<T> implements AsyncIterable<T>, AsyncIterator<T, undefined> {
  #queue: T[] = [];
  #taker: ((result: IteratorResult<T, undefined>) => void) | undefined;
  #isOver = false;

  push(message: T): void {
    const taker = this.#taker;
    this.#taker = undefined;
    if (taker === undefined) {
      this.#queue.push(message);
    } else {
      taker({ value: message, done: false });
    }
  }

  end(): void {
    this.#isOver = true;
    this.#queue = [];
    this.#taker?.({ value: undefined, done: true });
    this.#taker = undefined;
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  next(): Promise<IteratorResult<T, undefined>> {
    if (this.#isOver) {
      return Promise.resolve({ value: undefined, done: true });
    }
    const [message] = this.#queue;
    if (message !== undefined) {
      this.#queue.shift();
      return Promise.resolve({ value: message, done: false });
    }
    return new Promise((taker) => {
      this.#taker = taker;
    });
  }

  return(): Promise<IteratorResult<T, undefined>> {
    this.end();
    return Promise.resolve({ value: undefined, done: true });
  }

  /** As Connect wants it, which says so that the stream broke. */
  throw(): Promise<IteratorResult<T, undefined>> {
    return this.return();
  }
}
