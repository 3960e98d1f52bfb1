import * as http2 from "node:http2";
import * as net from "node:net";
import * as tls from "node:tls";
import type { ResolvedSettings } from "../settings.js";
import { DeadlineTimer, now } from "../util/time.js";

/** With `PING_TIMEOUT`, detects a dead server within 5 s. */
const PING_INTERVAL = 3000;
const PING_TIMEOUT = 1500;
const CONNECT_TIMEOUT = 3000;
const IDLE_TIMEOUT = 300_000;
const STREAM_WINDOW = 1 << 20;
const CONNECTION_WINDOW = 16 << 20;
/** The server's concurrent stream limit. Queueing beyond it could deadlock a release behind its waiters. */
const MAX_STREAMS = 1000;
/** In MiB. Node's default of 10 would reject calls under load. */
const SESSION_MEMORY = 1024;

/**
 * Manages a client's HTTP/2 sessions. Opens one on first use, and another when it is closed, draining or full.
 *
 * Connect's session manager has no connect timeout, hangs if a connection closes during a liveness check, and keeps the
 * process alive while any stream is open. Here sockets are unreferenced, and each pending call's timer keeps the
 * process alive.
 */
export class Connection {
  readonly authority: string;
  readonly #settings: ResolvedSettings;
  #current: Promise<Session> | undefined;
  readonly #open = new Set<Session>();
  #requests = 0;
  #isClosed = false;

  constructor(settings: ResolvedSettings) {
    this.authority = settings.endpoint.origin;
    this.#settings = settings;
  }

  /** The number of requests sent. If it has not changed during a call, that call was never sent. */
  get requests(): number {
    return this.#requests;
  }

  async request(method: string, path: string, headers: http2.OutgoingHttpHeaders): Promise<http2.ClientHttp2Stream> {
    for (;;) {
      const session = await this.#ready();
      const stream = session.request({ ...headers, ":method": method, ":path": path });
      if (stream !== undefined) {
        this.#requests += 1;
        return stream;
      }
    }
  }

  notifyResponseByteRead(stream: http2.ClientHttp2Stream): void {
    for (const session of this.#open) {
      session.recordActivity(stream);
    }
  }

  /** Closes all sessions and their streams permanently. */
  close(): void {
    this.#isClosed = true;
    for (const session of this.#open) {
      session.end();
    }
  }

  async #ready(): Promise<Session> {
    const current = this.#current;
    const session = await current;
    if (session?.acceptsRequests) {
      return session;
    }
    if (this.#current === current) {
      this.#current = this.#connect();
    }
    return this.#ready();
  }

  async #connect(): Promise<Session> {
    if (this.#isClosed) {
      throw new NotConnected(connectionError("ECONNABORTED", "the client was closed"));
    }
    const session = new Session(this.#settings);
    this.#open.add(session);
    session.onClose(() => this.#open.delete(session));
    try {
      await session.connected;
      return session;
    } catch (error) {
      this.#current = undefined;
      throw new NotConnected(error);
    }
  }
}

/** Connecting failed, so nothing was sent. */
export class NotConnected extends Error {
  /** A Node.js error code, such as `ECONNREFUSED`. */
  readonly code: string;

  constructor(cause: unknown) {
    super(cause instanceof Error ? cause.message : String(cause), { cause });
    this.code = cause instanceof Error && "code" in cause ? String(cause.code) : "ECONNRESET";
  }
}

class Session {
  readonly connected: Promise<void>;
  readonly #session: http2.ClientHttp2Session;
  #streams = 0;
  #isDraining = false;
  #lastActivity = now();
  #isPinging = false;
  readonly #pingTimer: DeadlineTimer;
  readonly #idle: DeadlineTimer;

  constructor(settings: ResolvedSettings) {
    this.#session = http2.connect(settings.endpoint.origin, {
      createConnection: () => connect(settings),
      settings: { enablePush: false, initialWindowSize: STREAM_WINDOW },
      maxSessionMemory: SESSION_MEMORY,
    });
    this.#pingTimer = new DeadlineTimer({ keepsAlive: false, graceAfterStall: true }, () => this.#checkLiveness());
    this.#idle = new DeadlineTimer({ keepsAlive: false }, () => this.#session.close());
    this.connected = this.#connected();
    this.#session.on("goaway", () => {
      this.#isDraining = true;
    });
    this.onClose(() => {
      this.#pingTimer.clear();
      this.#idle.clear();
    });
  }

  get acceptsRequests(): boolean {
    return !(this.#isDraining || this.#isFull || this.#session.closed || this.#session.destroyed);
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

  recordActivity(stream: http2.ClientHttp2Stream): void {
    if (stream.session === this.#session) {
      this.#lastActivity = now();
    }
  }

  end(): void {
    this.#session.destroy();
  }

  #connected(): Promise<void> {
    return new Promise((resolve, reject) => {
      const limit = new DeadlineTimer({ keepsAlive: false, graceAfterStall: true }, () =>
        this.#session.destroy(connectionError("ETIMEDOUT", `connect timed out after ${CONNECT_TIMEOUT / 1000} s`)),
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
        this.#idle.set(now() + IDLE_TIMEOUT);
        resolve();
      });
      // Never removed: an unhandled "error" event crashes the process.
      this.#session.on("error", reject);
      this.#session.once("close", () => {
        limit.clear();
        reject(connectionError("ECONNRESET", "the connection was closed"));
      });
    });
  }

  #track(stream: http2.ClientHttp2Stream): void {
    this.#streams += 1;
    if (this.#streams === 1) {
      this.#idle.clear();
      // After a long idle period, this pings immediately.
      this.#pingTimer.set(Math.max(this.#lastActivity + PING_INTERVAL, now()));
    }
    let hasResponse = false;
    stream.once("response", () => {
      hasResponse = true;
      this.#lastActivity = now();
    });
    stream.once("close", () => {
      this.#streams -= 1;
      if (this.#streams === 0) {
        this.#pingTimer.clear();
        this.#isPinging = false;
        this.#idle.set(now() + IDLE_TIMEOUT);
      }
      // Connect does not notice a stream that closes with neither a response nor an error.
      if (!hasResponse && stream.rstCode === http2.constants.NGHTTP2_NO_ERROR) {
        stream.emit("error", connectionError("ECONNRESET", "connection closed before a response arrived"));
      }
    });
  }

  #checkLiveness(): void {
    if (this.#session.destroyed) {
      return;
    }
    if (this.#isPinging) {
      this.#session.destroy(connectionError("ETIMEDOUT", "connection lost: ping timed out"));
      return;
    }
    const pingAt = this.#lastActivity + PING_INTERVAL;
    if (now() < pingAt) {
      this.#pingTimer.set(pingAt);
      return;
    }
    this.#isPinging = true;
    this.#pingTimer.set(now() + PING_TIMEOUT);
    this.#session.ping((error) => {
      if (error === null && this.#isPinging) {
        this.#isPinging = false;
        this.#lastActivity = now();
        this.#pingTimer.set(this.#lastActivity + PING_INTERVAL);
      }
    });
  }
}

function connect(settings: ResolvedSettings): net.Socket {
  const { endpoint, ca, clientCert: cert, clientKey: key } = settings;
  const isTls = endpoint.protocol === "https:";
  const host = endpoint.hostname.replace(/^\[|\]$/g, "");
  const port = endpoint.port === "" ? (isTls ? 443 : 80) : Number(endpoint.port);
  const socket = isTls
    ? tls.connect({ host, port, ALPNProtocols: ["h2"], ca, cert, key, ...(net.isIP(host) ? {} : { servername: host }) })
    : net.connect({ host, port });
  return socket.setNoDelay(true).unref();
}

function connectionError(code: string, message: string): NodeJS.ErrnoException {
  return Object.assign(new Error(message), { code });
}
