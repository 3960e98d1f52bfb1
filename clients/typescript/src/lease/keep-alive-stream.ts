import type { Transport } from "@connectrpc/connect";
import type { ClaimlockError } from "../errors.js";
import {
  CoordinationService,
  type KeepAliveRequest,
  type KeepAliveResponse,
} from "../gen/claimlock/v1/coordination_pb.js";
import { toClaimlockError } from "../transport/failure.js";
import { DeadlineTimer, now } from "../util/time.js";

/** The stream is considered broken if a response takes this long. Renewals fall back to unary RPCs independently. */
const RESPONSE_TIMEOUT = 10_000;
/** An unresponsive stream stays open this long, so that its `endOnClose` leases can move to a new one. */
const CLOSE_DELAY = 3000;

/** Why a stream ended. */
export type StreamEnd =
  /** The server or connection is shutting down gracefully. Leases remain valid. */
  | { readonly by: "draining" }
  /** The server closed the stream without an error. */
  | { readonly by: "closed" }
  | { readonly by: "failed"; readonly failure: ClaimlockError }
  /** A response timed out. */
  | { readonly by: "timeout" }
  /** No leases remain. */
  | { readonly by: "idle" };

/** `opened` means that the server accepted the stream, and `active` that it has sent a message. */
export type StreamState = "opening" | "opened" | "active";

export interface StreamListener {
  onOpen(): void;
  onMessage(message: KeepAliveResponse): void;
  onEnd(end: StreamEnd): void;
}

export class KeepAliveStream {
  state: StreamState = "opening";
  readonly #outgoing = new SendQueue<KeepAliveRequest>();
  readonly #controller = new AbortController();
  /** Requests awaiting a response, by request ID, oldest first. */
  readonly #pending = new Map<bigint, { sent: number; resolve: (response: KeepAliveResponse | undefined) => void }>();
  readonly #openedAt = now();
  readonly #responseTimer: DeadlineTimer;
  readonly #listener: StreamListener;
  readonly #endpoint: string;
  #isEnded = false;

  constructor(transport: Transport, headers: Headers, endpoint: string, listener: StreamListener) {
    this.#listener = listener;
    this.#endpoint = endpoint;
    this.#responseTimer = new DeadlineTimer({ keepsAlive: false, graceAfterStall: true }, () => this.#checkTimeout());
    this.#checkTimeout();
    void this.#run(transport, headers);
  }

  /** Sends a request. Resolves to undefined if the stream ends before the response. */
  send(message: KeepAliveRequest): Promise<KeepAliveResponse | undefined> {
    if (this.#isEnded) {
      return Promise.resolve(undefined);
    }
    this.#outgoing.push(message);
    return new Promise((resolve) => {
      this.#pending.set(message.requestId, { sent: now(), resolve });
      if (this.#pending.size === 1) {
        this.#checkTimeout();
      }
    });
  }

  /** Ends the stream and resolves pending requests to undefined. */
  end(end: StreamEnd): void {
    if (this.#isEnded) {
      return;
    }
    this.#isEnded = true;
    this.#responseTimer.clear();
    if (end.by === "timeout") {
      setTimeout(() => this.#drop(), CLOSE_DELAY).unref();
    } else {
      this.#drop();
    }
    for (const { resolve } of this.#pending.values()) {
      resolve(undefined);
    }
    this.#pending.clear();
    this.#listener.onEnd(end);
  }

  #drop(): void {
    this.#outgoing.end();
    this.#controller.abort();
  }

  async #run(transport: Transport, headers: Headers): Promise<void> {
    try {
      const { keepAlive } = CoordinationService.method;
      const signal = this.#controller.signal;
      const response = await transport.stream(keepAlive, signal, undefined, headers, this.#outgoing);
      if (this.#isEnded) {
        return;
      }
      this.state = "opened";
      this.#listener.onOpen();
      for await (const message of response.message) {
        if (this.#isEnded) {
          return;
        }
        this.#onMessage(message);
      }
      this.end({ by: "closed" });
    } catch (error) {
      this.end({ by: "failed", failure: toClaimlockError(error, this.#endpoint) });
    }
  }

  #onMessage(message: KeepAliveResponse): void {
    if (message.outcome.case === "draining") {
      this.end({ by: "draining" });
      return;
    }
    this.state = "active";
    const pending = this.#pending.get(message.requestId);
    this.#pending.delete(message.requestId);
    this.#checkTimeout();
    this.#listener.onMessage(message);
    pending?.resolve(message);
  }

  #checkTimeout(): void {
    const [first] = this.#pending.values();
    const since = first?.sent ?? (this.state === "opening" ? this.#openedAt : undefined);
    if (since === undefined) {
      this.#responseTimer.clear();
    } else if (now() >= since + RESPONSE_TIMEOUT) {
      this.end({ by: "timeout" });
    } else {
      this.#responseTimer.set(since + RESPONSE_TIMEOUT);
    }
  }
}

/** A FIFO queue that Connect consumes as the request stream. */
class SendQueue<T> implements AsyncIterable<T>, AsyncIterator<T, undefined> {
  #queue: T[] = [];
  #consumer: ((result: IteratorResult<T, undefined>) => void) | undefined;
  #isEnded = false;

  push(message: T): void {
    const consumer = this.#consumer;
    this.#consumer = undefined;
    if (consumer === undefined) {
      this.#queue.push(message);
    } else {
      consumer({ value: message, done: false });
    }
  }

  end(): void {
    this.#isEnded = true;
    this.#queue = [];
    this.#consumer?.({ value: undefined, done: true });
    this.#consumer = undefined;
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  next(): Promise<IteratorResult<T, undefined>> {
    if (this.#isEnded) {
      return Promise.resolve({ value: undefined, done: true });
    }
    const [message] = this.#queue;
    if (message !== undefined) {
      this.#queue.shift();
      return Promise.resolve({ value: message, done: false });
    }
    return new Promise((consumer) => {
      this.#consumer = consumer;
    });
  }

  return(): Promise<IteratorResult<T, undefined>> {
    this.end();
    return Promise.resolve({ value: undefined, done: true });
  }

  /** Required by Connect, which calls it when the stream fails. */
  throw(): Promise<IteratorResult<T, undefined>> {
    return this.return();
  }
}
