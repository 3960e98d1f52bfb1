import * as http2 from "node:http2";
import * as net from "node:net";
import * as tls from "node:tls";
import { DeadlineTimer, now, withTimeout } from "../util/time.js";

/** With `PING_TIMEOUT`, detects a dead server within 5 s. */
const PING_INTERVAL = 3000;
const PING_TIMEOUT = 1500;
export const CONNECT_TIMEOUT = 3000;
const IDLE_TIMEOUT = 300_000;
const STREAM_WINDOW = 1 << 20;
const CONNECTION_WINDOW = 16 << 20;
/** The server's concurrent stream limit. Queueing beyond it could deadlock a release behind its waiters. */
const MAX_STREAMS = 1000;
/** In MiB. Node's default of 10 would reject calls under load. */
const SESSION_MEMORY = 1024;

/** One HTTP/2 connection. Its socket is unreferenced: each pending call's timer keeps the process alive instead. */
export class Session {
  readonly connected: Promise<void>;
  readonly createdAt = now();
  hasSettings = false;
  readonly #socket: net.Socket;
  readonly #session: http2.ClientHttp2Session;
  /** Until the server's settings arrive, Node.js assumes a limit of 100 streams. */
  readonly #limitKnown: Promise<void>;
  #stopWaiting = () => {};
  #streams = 0;
  #isRetired = false;
  #lastActivity = now();
  /** Set from a request until the server sends anything. The request itself may be cancelled before a ping times out. */
  #isUnanswered = false;
  #isPinging = false;
  #idleSince = now();
  /** Both timers stay set between calls, which is cheaper than resetting them for each one. */
  readonly #pingTimer: DeadlineTimer;
  readonly #idle: DeadlineTimer;

  constructor(endpoint: URL, address: string, secureContext: tls.SecureContext | undefined) {
    this.#socket = connect(endpoint, address, secureContext);
    this.#session = http2.connect(endpoint.origin, {
      createConnection: () => this.#socket,
      settings: { enablePush: false, initialWindowSize: STREAM_WINDOW },
      maxSessionMemory: SESSION_MEMORY,
    });
    this.#pingTimer = new DeadlineTimer({ keepsAlive: false, graceAfterStall: true }, () => this.#checkLiveness());
    this.#idle = new DeadlineTimer({ keepsAlive: false }, () => this.#closeIfIdle());
    this.connected = this.#connected();
    this.#limitKnown = new Promise((resolve) => {
      this.#stopWaiting = resolve;
      this.#session.once("remoteSettings", () => resolve()).once("close", resolve);
    });
    this.#session.once("remoteSettings", () => {
      this.hasSettings = true;
    });
    this.#session.on("goaway", () => this.retire());
    this.onClose(() => {
      this.#pingTimer.clear();
      this.#idle.clear();
    });
  }

  get acceptsRequests(): boolean {
    return !(this.#isRetired || this.#isFull || this.#session.closed || this.#session.destroyed);
  }

  /** Like {@link acceptsRequests}, but first waits for the server's limit on streams. */
  async acceptsRequestsSoon(): Promise<boolean> {
    // After a rejected client certificate, Node.js can destroy a session without emitting "close".
    if (this.#isFull && !this.#session.destroyed) {
      await withTimeout(CONNECT_TIMEOUT, this.#limitKnown, { keepsAlive: false });
    }
    return this.acceptsRequests;
  }

  /** Whether the server responds. At its connection limit, a server or proxy may still complete the TCP handshake. */
  async isAccepted(): Promise<boolean> {
    await withTimeout(CONNECT_TIMEOUT, this.#limitKnown, { keepsAlive: false });
    return this.hasSettings;
  }

  get isRetired(): boolean {
    return this.#isRetired;
  }

  get #isFull(): boolean {
    return this.#streams >= Math.min(this.#session.remoteSettings?.maxConcurrentStreams ?? MAX_STREAMS, MAX_STREAMS);
  }

  onClose(closed: () => void): void {
    this.#session.once("close", closed);
  }

  /** Opens a stream. Returns undefined if the session has closed or filled up in the meantime. */
  request(headers: http2.OutgoingHttpHeaders): http2.ClientHttp2Stream | undefined {
    if (!this.acceptsRequests) {
      return undefined;
    }
    let stream: http2.ClientHttp2Stream;
    try {
      stream = this.#session.request(headers);
    } catch (error) {
      if (!this.acceptsRequests) {
        return undefined;
      }
      throw error;
    }
    this.#track(stream);
    return stream;
  }

  recordActivity(): void {
    this.#isUnanswered = false;
    this.#lastActivity = now();
  }

  /** Accepts no more requests, and closes once the open streams have ended. */
  retire(): void {
    this.#isRetired = true;
    this.#stopWaiting();
    this.#scheduleClose();
  }

  end(error?: Error): void {
    this.#session.destroy(error);
    // Node.js would wait for the socket to connect before closing it, which takes minutes if packets are dropped.
    if (this.#socket.connecting) {
      this.#socket.destroy();
    }
  }

  #scheduleClose(): void {
    this.#idleSince = now();
    if (this.#streams === 0 && (this.#isRetired || !this.#idle.isSet) && !this.#session.destroyed) {
      this.#idle.set(this.#closesAt);
    }
  }

  get #closesAt(): number {
    return this.#idleSince + (this.#isRetired ? 0 : IDLE_TIMEOUT);
  }

  #closeIfIdle(): void {
    if (now() < this.#closesAt) {
      this.#idle.set(this.#closesAt);
    } else if (this.#streams === 0) {
      this.end();
    }
  }

  #connected(): Promise<void> {
    return new Promise((resolve, reject) => {
      const limit = new DeadlineTimer({ keepsAlive: false, graceAfterStall: true }, () =>
        this.end(new Error(`connect timed out after ${CONNECT_TIMEOUT / 1000} s`)),
      );
      limit.set(now() + CONNECT_TIMEOUT);
      this.#session.once("connect", () => {
        limit.clear();
        if (this.#session.destroyed) {
          // Destroyed just before this event. Using the session would throw an uncaught exception.
          return;
        }
        this.#session.setLocalWindowSize(CONNECTION_WINDOW);
        this.#lastActivity = now();
        this.#scheduleClose();
        resolve();
      });
      // Never removed: an unhandled "error" event crashes the process.
      this.#session.on("error", reject);
      this.#session.once("close", () => {
        limit.clear();
        reject(new Error("the connection was closed"));
      });
    });
  }

  #track(stream: http2.ClientHttp2Stream): void {
    this.#streams += 1;
    this.#isUnanswered = true;
    if (!this.#pingTimer.isSet) {
      // After a long idle period, this pings immediately.
      this.#pingTimer.set(Math.max(this.#lastActivity + PING_INTERVAL, now()));
    }
    stream.on("close", () => {
      this.#streams -= 1;
      if (this.#streams === 0) {
        this.#scheduleClose();
      }
    });
  }

  #checkLiveness(): void {
    if (this.#isPinging) {
      this.#session.destroy(new Error("connection lost: ping timed out"));
    }
    if (this.#session.destroyed || (this.#streams === 0 && !this.#isUnanswered)) {
      return;
    }
    const pingAt = this.#lastActivity + PING_INTERVAL;
    if (now() < pingAt) {
      this.#pingTimer.set(pingAt);
      return;
    }
    this.#isPinging = true;
    this.#pingTimer.set(now() + PING_TIMEOUT);
    const acknowledged = (error: Error | null): void => {
      if (error === null && this.#isPinging) {
        this.#isPinging = false;
        this.recordActivity();
        this.#pingTimer.set(this.#lastActivity + PING_INTERVAL);
      }
    };
    if (this.#session.closed) {
      // Node.js refuses to ping after GOAWAY, although streams continue. An empty SETTINGS frame is acknowledged too.
      this.#session.settings({}, acknowledged);
    } else {
      this.#session.ping(acknowledged);
    }
  }
}

/** The host name, or an IP address without brackets. */
export function hostOf(endpoint: URL): string {
  return endpoint.hostname.replace(/^\[|\]$/g, "");
}

/**
 * `host` must be an IP address. Given a name, Node.js tries its addresses itself, and references the socket again if
 * the first one fails, which keeps the process from exiting.
 */
function connect(endpoint: URL, host: string, secureContext: tls.SecureContext | undefined): net.Socket {
  const name = hostOf(endpoint);
  const port = Number(endpoint.port || (secureContext ? 443 : 80));
  const socket = secureContext
    ? tls.connect({ host, port, ALPNProtocols: ["h2"], secureContext, ...(net.isIP(name) ? {} : { servername: name }) })
    : net.connect({ host, port });
  return socket.setNoDelay(true).unref();
}
