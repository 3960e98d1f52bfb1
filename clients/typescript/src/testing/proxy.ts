import { once } from "node:events";
import * as net from "node:net";

type Mode = "pass" | "hold" | "blackHole" | "swallowReplies" | "cut";
type Direction = "requests" | "replies";

/** How each mode treats traffic in each direction. */
const ACTIONS: Record<Mode, Record<Direction, "forward" | "buffer" | "drop">> = {
  pass: { requests: "forward", replies: "forward" },
  hold: { requests: "buffer", replies: "buffer" },
  blackHole: { requests: "drop", replies: "drop" },
  swallowReplies: { requests: "forward", replies: "drop" },
  cut: { requests: "drop", replies: "drop" },
};

/**
 * A TCP proxy that injects network faults. {@link TestProxy.pass} resets any connection that dropped bytes, because a
 * TCP stream cannot have gaps.
 */
export class TestProxy implements AsyncDisposable {
  readonly #server: net.Server;
  readonly #upstream: URL;
  readonly #connections = new Set<Connection>();
  #mode: Mode = "pass";
  #delay = 0;
  #port = 0;

  private constructor(upstream: URL) {
    this.#upstream = upstream;
    this.#server = net.createServer({ allowHalfOpen: true, noDelay: true }, (client) => this.#accept(client));
  }

  /** Starts a proxy for an endpoint, such as one from `startClaimlock`. */
  static async start(upstream: string): Promise<TestProxy> {
    const proxy = new TestProxy(new URL(upstream));
    proxy.#server.listen(0, "127.0.0.1");
    await once(proxy.#server, "listening");
    proxy.#port = (proxy.#server.address() as net.AddressInfo).port;
    return proxy;
  }

  /** The URL for clients to connect to. */
  get endpoint(): string {
    return `http://127.0.0.1:${this.#port}`;
  }

  /** Resumes normal forwarding and flushes buffered data. */
  pass(): void {
    this.#delay = 0;
    this.#setMode("pass");
    for (const connection of this.#connections) {
      if (connection.hasLostBytes) {
        connection.reset();
      }
    }
  }

  /** Resets all connections, and each new one, until {@link TestProxy.pass}. */
  cut(): void {
    this.#setMode("cut");
    for (const connection of this.#connections) {
      connection.reset();
    }
  }

  /** Resets open connections, but accepts new ones. */
  cutOnce(): void {
    this.cut();
    this.pass();
  }

  /** Adds latency in both directions. */
  delay(milliseconds: number): void {
    this.#delay = milliseconds;
    this.#setMode("pass");
  }

  /** Accepts connections and keeps them open, but drops all data. */
  blackHole(): void {
    this.#setMode("blackHole");
  }

  /** Forwards requests and drops responses. */
  swallowReplies(): void {
    this.#setMode("swallowReplies");
  }

  /** Buffers data in both directions until {@link TestProxy.pass}, like a stalled network. */
  hold(): void {
    this.#setMode("hold");
  }

  /** Stops the proxy and resets its connections. */
  async close(): Promise<void> {
    for (const connection of this.#connections) {
      connection.reset();
    }
    if (this.#server.listening) {
      this.#server.close();
      await once(this.#server, "close");
    }
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  #setMode(mode: Mode): void {
    this.#mode = mode;
    for (const connection of this.#connections) {
      connection.flush();
    }
  }

  #accept(client: net.Socket): void {
    if (this.#mode === "cut") {
      client.on("error", () => {});
      reset(client);
      return;
    }
    const { hostname, port } = this.#upstream;
    const server = net.connect({ host: hostname, port: Number(port), allowHalfOpen: true, noDelay: true });
    const state = () => ({ mode: this.#mode, delay: this.#delay });
    const connection = new Connection(client, server, state);
    this.#connections.add(connection);
    client.once("close", () => this.#connections.delete(connection));
  }
}

/** One connection through the proxy. */
class Connection {
  hasLostBytes = false;
  readonly #client: net.Socket;
  readonly #server: net.Socket;
  readonly #pipes: readonly Pipe[];

  constructor(client: net.Socket, server: net.Socket, state: () => { mode: Mode; delay: number }) {
    this.#client = client;
    this.#server = server;
    const lose = () => {
      this.hasLostBytes = true;
    };
    this.#pipes = [new Pipe("requests", client, server, state, lose), new Pipe("replies", server, client, state, lose)];
    for (const socket of [client, server]) {
      // While responses are dropped, disconnects are hidden too.
      socket.on("error", () => {
        if (ACTIONS[state().mode].replies !== "drop") {
          this.reset();
        }
      });
    }
    client.once("close", () => server.destroy());
  }

  flush(): void {
    for (const pipe of this.#pipes) {
      pipe.flush();
    }
  }

  reset(): void {
    reset(this.#client);
    this.#server.destroy();
  }
}

/** Closes a socket with a TCP reset if possible. */
function reset(socket: net.Socket): void {
  if (socket.writableEnded) {
    // libuv cannot reset a socket that is shutting down, and Node.js would then hang on exit.
    socket.destroy();
  } else {
    socket.resetAndDestroy();
  }
}

/** One direction of a connection: a FIFO queue of chunks, in which undefined marks the end. */
class Pipe {
  readonly #queue: { at: number; chunk: Buffer | undefined }[] = [];
  readonly #direction: Direction;
  readonly #to: net.Socket;
  readonly #state: () => { mode: Mode; delay: number };
  readonly #lose: () => void;
  #timer: NodeJS.Timeout | undefined;

  constructor(
    direction: Direction,
    from: net.Socket,
    to: net.Socket,
    state: () => { mode: Mode; delay: number },
    lose: () => void,
  ) {
    this.#direction = direction;
    this.#to = to;
    this.#state = state;
    this.#lose = lose;
    from.on("data", (chunk: Buffer) => this.#enqueue(chunk));
    from.on("end", () => this.#enqueue(undefined));
    from.on("close", () => clearTimeout(this.#timer));
  }

  /** Forwards the chunks that are due. */
  flush(): void {
    clearTimeout(this.#timer);
    for (let [first] = this.#queue; first !== undefined; [first] = this.#queue) {
      const { mode } = this.#state();
      const action = ACTIONS[mode][this.#direction];
      const left = first.at - performance.now();
      if (action === "buffer") {
        return;
      }
      if (action === "forward" && left > 0) {
        this.#timer = setTimeout(() => this.flush(), Math.ceil(left));
        return;
      }
      this.#queue.shift();
      if (action === "drop") {
        this.#lose();
      } else if (first.chunk === undefined) {
        this.#to.end();
      } else if (!this.#to.destroyed) {
        this.#to.write(first.chunk);
      }
    }
  }

  #enqueue(chunk: Buffer | undefined): void {
    this.#queue.push({ at: performance.now() + this.#state().delay, chunk });
    this.flush();
  }
}
