import * as http2 from "node:http2";
import * as net from "node:net";
import * as tls from "node:tls";
import type { CheckedSettings } from "../settings.js";
import { Alarm, now } from "../util/time.js";

/** Together they find a service that is gone within five seconds. */
const PING_EVERY = 3000;
const PING_TIMEOUT = 1500;
const CONNECT_TIMEOUT = 3000;
/** A connection over which nothing was asked for so long is closed. */
const IDLE_TIMEOUT = 300_000;
const STREAM_WINDOW = 1 << 20;
const CONNECTION_WINDOW = 16 << 20;
/** A service takes so many calls at once on one connection; those over it would wait until others, which may wait for them, end. */
const MOST_STREAMS = 1000;
/** In MiB. Beyond Node's own limit of 10 calls in flight would be refused. */
const SESSION_MEMORY = 1024;

/**
 * The HTTP/2 connection of a client: made at the first call, and anew where it ended or is about to, or has as many calls on it as
 * it takes.
 *
 * Connect's own manager has no limit for connecting, waits for ever where a connection ends while it looks whether that still
 * lives, and keeps the process alive for as long as a stream is open. Here the connection never does: whoever waits for an
 * answer has a timer that does.
 */
export class Connection {
  readonly authority: string;
  readonly #settings: CheckedSettings;
  #current: Promise<Session> | undefined;
  readonly #open = new Set<Session>();
  #requests = 0;
  #isClosed = false;

  constructor(settings: CheckedSettings) {
    this.authority = settings.endpoint.origin;
    this.#settings = settings;
  }

  /** How many requests have been sent. As long as it stays the same, none of whoever asks was. */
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
      session.heardOf(stream);
    }
  }

  /** Ends it for good, with all that goes over it. */
  close(): void {
    this.#isClosed = true;
    for (const session of this.#open) {
      session.end();
    }
  }

  async #ready(): Promise<Session> {
    const current = this.#current;
    const session = await current;
    if (session?.takesRequests) {
      return session;
    }
    if (this.#current === current) {
      this.#current = this.#connect();
    }
    return this.#ready();
  }

  async #connect(): Promise<Session> {
    if (this.#isClosed) {
      throw new NotConnected(brokenConnection("ECONNABORTED", "the client was closed"));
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

/** No connection could be made, so nothing was sent. */
export class NotConnected extends Error {
  /** As Node's own errors of connections have it. */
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
  #heard = now();
  #isPinging = false;
  readonly #pinging: Alarm;
  readonly #idle: Alarm;

  constructor(settings: CheckedSettings) {
    this.#session = http2.connect(settings.endpoint.origin, {
      createConnection: () => connect(settings),
      settings: { enablePush: false, initialWindowSize: STREAM_WINDOW },
      maxSessionMemory: SESSION_MEMORY,
    });
    this.#pinging = new Alarm({ keepsAlive: false, isPatient: true }, () => this.#lookWhetherItLives());
    this.#idle = new Alarm({ keepsAlive: false }, () => this.#session.close());
    this.connected = this.#connected();
    this.#session.on("goaway", () => {
      this.#isDraining = true;
    });
    this.onClose(() => {
      this.#pinging.clear();
      this.#idle.clear();
    });
  }

  get takesRequests(): boolean {
    return !(this.#isDraining || this.#isFull || this.#session.closed || this.#session.destroyed);
  }

  get #isFull(): boolean {
    return this.#streams >= Math.min(this.#session.remoteSettings?.maxConcurrentStreams ?? MOST_STREAMS, MOST_STREAMS);
  }

  onClose(closed: () => void): void {
    this.#session.once("close", closed);
  }

  /** Undefined where the connection ended meanwhile, or others who came at the same time have filled it. */
  request(headers: http2.OutgoingHttpHeaders): http2.ClientHttp2Stream | undefined {
    if (!this.takesRequests) {
      return undefined;
    }
    let stream: http2.ClientHttp2Stream;
    try {
      stream = this.#session.request(headers);
    } catch (error) {
      if (!this.takesRequests) {
        return undefined;
      }
      throw error;
    }
    this.#took(stream);
    return stream;
  }

  heardOf(stream: http2.ClientHttp2Stream): void {
    if (stream.session === this.#session) {
      this.#heard = now();
    }
  }

  end(): void {
    this.#session.destroy();
  }

  #connected(): Promise<void> {
    return new Promise((resolve, reject) => {
      const limit = new Alarm({ keepsAlive: false, isPatient: true }, () =>
        this.#session.destroy(brokenConnection("ETIMEDOUT", `no connection within ${CONNECT_TIMEOUT / 1000} s`)),
      );
      limit.set(now() + CONNECT_TIMEOUT);
      this.#session.once("connect", () => {
        limit.clear();
        if (this.#session.destroyed) {
          // In the moment between its making and this word of it. What is asked of it would throw where nobody can catch it.
          return;
        }
        this.#session.setLocalWindowSize(CONNECTION_WINDOW);
        this.#heard = now();
        this.#idle.set(now() + IDLE_TIMEOUT);
        resolve();
      });
      // Listened to for as long as it lives: an error that nobody listens to ends the process.
      this.#session.on("error", reject);
      this.#session.once("close", () => {
        limit.clear();
        reject(brokenConnection("ECONNRESET", "the connection was closed"));
      });
    });
  }

  #took(stream: http2.ClientHttp2Stream): void {
    this.#streams += 1;
    if (this.#streams === 1) {
      this.#idle.clear();
      // Where nothing was heard for long it is looked at once whether it still lives.
      this.#pinging.set(Math.max(this.#heard + PING_EVERY, now()));
    }
    let isAnswered = false;
    stream.once("response", () => {
      isAnswered = true;
      this.#heard = now();
    });
    stream.once("close", () => {
      this.#streams -= 1;
      if (this.#streams === 0) {
        this.#pinging.clear();
        this.#isPinging = false;
        this.#idle.set(now() + IDLE_TIMEOUT);
      }
      // Connect hears of no end where it comes without an answer and without an error.
      if (!isAnswered && stream.rstCode === http2.constants.NGHTTP2_NO_ERROR) {
        stream.emit("error", brokenConnection("ECONNRESET", "the connection was closed before an answer came"));
      }
    });
  }

  #lookWhetherItLives(): void {
    if (this.#session.destroyed) {
      return;
    }
    if (this.#isPinging) {
      this.#session.destroy(brokenConnection("ETIMEDOUT", "the connection is dead: a ping was not answered"));
      return;
    }
    const silentAt = this.#heard + PING_EVERY;
    if (now() < silentAt) {
      this.#pinging.set(silentAt);
      return;
    }
    this.#isPinging = true;
    this.#pinging.set(now() + PING_TIMEOUT);
    this.#session.ping((error) => {
      if (error === null && this.#isPinging) {
        this.#isPinging = false;
        this.#heard = now();
        this.#pinging.set(this.#heard + PING_EVERY);
      }
    });
  }
}

function connect(settings: CheckedSettings): net.Socket {
  const { endpoint, ca, clientCert: cert, clientKey: key } = settings;
  const isTls = endpoint.protocol === "https:";
  const host = endpoint.hostname.replace(/^\[|\]$/g, "");
  const port = endpoint.port === "" ? (isTls ? 443 : 80) : Number(endpoint.port);
  const socket = isTls
    ? tls.connect({ host, port, ALPNProtocols: ["h2"], ca, cert, key, ...(net.isIP(host) ? {} : { servername: host }) })
    : net.connect({ host, port });
  return socket.setNoDelay(true).unref();
}

/** As Node's own errors of connections. */
function brokenConnection(code: string, message: string): NodeJS.ErrnoException {
  return Object.assign(new Error(message), { code });
}
