import { fromBinary, toBinary } from "@bufbuild/protobuf";
import type { ClaimlockError } from "../errors.js";
import {
  CoordinationService,
  type KeepAliveRequest,
  KeepAliveRequestSchema,
  type KeepAliveResponse,
  KeepAliveResponseSchema,
} from "../gen/claimlock/v1/coordination_pb.js";
import { DRAINING } from "../transport/failure.js";
import { GrpcStream } from "../transport/grpc-stream.js";
import type { RpcClient } from "../transport/rpc-client.js";
import { DeadlineTimer, now } from "../util/time.js";

/** The stream is considered broken if a response takes this long. Renewals fall back to unary RPCs independently. */
const RESPONSE_TIMEOUT = 10_000;
/** An unresponsive stream stays open this long, so that its `endOnClose` leases can move to a new one. */
const CLOSE_DELAY = 3000;

/** Why a stream ended. */
export type StreamEnd =
  /** The server is rotating the stream or shutting down gracefully. Leases remain valid. */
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
  readonly #stream: GrpcStream;
  /** Requests awaiting a response, by request ID, oldest first. */
  readonly #pending = new Map<bigint, { sent: number; resolve: (response: KeepAliveResponse | undefined) => void }>();
  readonly #openedAt = now();
  readonly #responseTimer: DeadlineTimer;
  readonly #listener: StreamListener;
  #isEnded = false;

  constructor(rpc: RpcClient, listener: StreamListener) {
    this.#listener = listener;
    this.#responseTimer = new DeadlineTimer({ keepsAlive: false, graceAfterStall: true }, () => this.#checkTimeout());
    this.#checkTimeout();
    this.#stream = new GrpcStream(rpc.connection, CoordinationService.method.keepAlive, rpc.streamHeaders(), {
      onOpen: () => this.#onOpen(),
      onMessage: (message) => this.#onMessage(fromBinary(KeepAliveResponseSchema, message)),
      onEnd: (failure) => {
        if (failure?.kind === "UNAUTHENTICATED") {
          rpc.connection.reloadTls();
        }
        const isDraining = failure?.reason === DRAINING;
        this.end(
          failure === undefined ? { by: "closed" } : isDraining ? { by: "draining" } : { by: "failed", failure },
        );
      },
    });
  }

  /** Sends a request. Resolves to undefined if the stream ends before the response. */
  send(message: KeepAliveRequest): Promise<KeepAliveResponse | undefined> {
    if (this.#isEnded) {
      return Promise.resolve(undefined);
    }
    this.#stream.send(Number(message.requestId), toBinary(KeepAliveRequestSchema, message));
    return new Promise((resolve) => {
      this.#pending.set(message.requestId, { sent: now(), resolve });
      if (this.#pending.size === 1) {
        this.#checkTimeout();
      }
    });
  }

  /** Sends new calls over another connection. This stream stays open. */
  retireSession(): void {
    this.#stream.session?.retire();
  }

  /** Ends the stream and resolves pending requests to undefined. */
  end(end: StreamEnd): void {
    if (this.#isEnded) {
      return;
    }
    this.#isEnded = true;
    this.#responseTimer.clear();
    if (end.by === "timeout") {
      this.retireSession();
      setTimeout(() => this.#stream.end(), CLOSE_DELAY).unref();
    } else if (end.by === "draining") {
      // The status follows. Cancelling now would be recorded as an error by the server or a proxy.
      this.#stream.close();
      setTimeout(() => this.#stream.end(), CLOSE_DELAY).unref();
    } else {
      this.#stream.end();
    }
    for (const { resolve } of this.#pending.values()) {
      resolve(undefined);
    }
    this.#pending.clear();
    this.#listener.onEnd(end);
  }

  #onOpen(): void {
    if (!this.#isEnded) {
      this.state = "opened";
      this.#listener.onOpen();
    }
  }

  #onMessage(message: KeepAliveResponse): void {
    if (this.#isEnded) {
      return;
    }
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
