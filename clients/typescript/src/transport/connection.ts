import dns from "node:dns";
import { promisify } from "node:util";
import type { DescMethod } from "@bufbuild/protobuf";
import type { ResolvedSettings } from "../settings.js";
import { now, sleep, withTimeout } from "../util/time.js";
import { NotConnected } from "./failure.js";
import { CONNECT_TIMEOUT, hostOf, Session } from "./session.js";
import { detached } from "./trace.js";

/** A connection attempt that is still pending after this long races with one to the next address. */
const HEAD_START = 250;
/** How long a DNS lookup may take if the addresses of an earlier one can be used instead. */
const LOOKUP_PATIENCE = 1000;
/** A session is retired after a timeout or a proxy's outage, but not before this age. */
const MIN_AGE = 500;
/** After a burst, failed connections are replaced at this rate, however many calls are retrying. */
const RECONNECT_INTERVAL = 100;
const RECONNECT_BURST_TIME = 10 * RECONNECT_INTERVAL;

/** Renewals have their own session, so that they never wait for the streams, flow control or socket of other calls. */
export type Lane = "calls" | "renewals";

export function laneOf({ name }: DescMethod): Lane {
  return name === "KeepAlive" || name === "RenewClaim" || name === "RenewLock" ? "renewals" : "calls";
}

/**
 * Manages a client's HTTP/2 sessions. Each lane opens one on first use, and another when it is closed, retired or full.
 * That one goes to the next endpoint, and to the next address of that endpoint's name.
 */
export class Connection {
  /** The endpoints, for error messages. */
  readonly label: string;
  /** Incremented each time the TLS files change. Sessions that use older files accept no more requests. */
  tlsGeneration = 0;
  readonly #settings: ResolvedSettings;
  readonly #endpoints: { url: URL; addresses: RoundRobin }[];
  readonly #roundRobin = new RoundRobin();
  readonly #current = new Map<Lane, Promise<Session>>();
  readonly #connected = new Map<Lane, Session>();
  readonly #open = new Set<Session>();
  readonly #isOverloaded: () => boolean;
  /** Only the latest result, so that a name that was removed is not used while others resolve. */
  #lastLookup: { host: string; addresses: string[] } | undefined;
  #reconnectAt = Number.NEGATIVE_INFINITY;
  #isClosed = false;

  constructor(settings: ResolvedSettings, isOverloaded: () => boolean = () => false) {
    this.#isOverloaded = isOverloaded;
    this.label = settings.endpoints.map(({ origin }) => origin).join(",");
    this.#settings = settings;
    this.#endpoints = settings.endpoints.map((url) => ({ url, addresses: new RoundRobin() }));
  }

  /** The lane's session, if it accepts a request right now. */
  available(lane: Lane): Session | undefined {
    const session = this.#connected.get(lane);
    return session?.acceptsRequests ? session : undefined;
  }

  /** @throws NotConnected if no address accepts a connection. */
  async session(lane: Lane = "calls"): Promise<Session> {
    const current = this.#current.get(lane);
    const session = await current;
    if (session && (session.acceptsRequests || (await session.acceptsRequestsSoon()))) {
      this.#connected.set(lane, session);
      return session;
    }
    if (this.#current.get(lane) === current) {
      const connecting = detached(() => this.#connect(lane, !session?.hasSettings));
      this.#current.set(lane, connecting);
    }
    return this.session(lane);
  }

  /** Retires a session after a timeout or a proxy's outage. During an overload that would only add load. */
  reportFailure(session: Session | undefined): void {
    const isBusy = this.#isOverloaded() && session === this.#connected.get("calls");
    if (session && !isBusy && now() - session.createdAt >= MIN_AGE) {
      session.retire();
    }
  }

  /** Rereads the TLS files, and retires every session if they have changed. */
  reloadTls(): void {
    if (this.#settings.tls?.reload()) {
      this.tlsGeneration += 1;
      for (const session of this.#open) {
        session.retire();
      }
    }
  }

  /** Closes all sessions and their streams permanently. */
  close(): void {
    this.#isClosed = true;
    for (const session of this.#open) {
      session.end();
    }
  }

  async #connect(lane: Lane, isRateLimited: boolean): Promise<Session> {
    if (isRateLimited) {
      this.#reconnectAt = Math.max(this.#reconnectAt, now() - RECONNECT_BURST_TIME) + RECONNECT_INTERVAL;
      if (this.#reconnectAt > now()) {
        await sleep(this.#reconnectAt - now(), undefined, { keepsAlive: false });
      }
    }
    this.reloadTls();
    try {
      const session = await this.#roundRobin.connect(lane, this.#endpoints, async ({ url, addresses }) =>
        addresses.connect(lane, await this.#resolve(hostOf(url)), (address) => this.#connectTo(url, address)),
      );
      const fallback = this.#fallback(lane) && !(await session.isAccepted()) && this.#fallback(lane);
      if (fallback) {
        session.end();
      }
      return fallback || session;
    } catch (error) {
      const fallback = this.#fallback(lane);
      if (fallback) {
        return fallback;
      }
      this.#current.delete(lane);
      throw new NotConnected(error);
    }
  }

  /** A host's addresses, sorted because a DNS server may shuffle them. The last ones are used while DNS fails. */
  async #resolve(host: string): Promise<string[]> {
    const last = this.#lastLookup?.host === host ? this.#lastLookup.addresses : undefined;
    const lookup = promisify(dns.lookup)(host, { all: true, hints: dns.ADDRCONFIG }).then((found) => {
      this.#lastLookup = { host, addresses: found.map(({ address }) => address).sort() };
      return this.#lastLookup.addresses;
    });
    const result = last ? lookup.catch(() => last) : lookup;
    const found = (await withTimeout(last ? LOOKUP_PATIENCE : CONNECT_TIMEOUT, result, { keepsAlive: false })) ?? last;
    if (found === undefined) {
      throw new Error(`DNS lookup of ${host} timed out`);
    }
    return found;
  }

  /** Renewals share the other calls' session if they cannot open their own, as at a connection limit. */
  #fallback(lane: Lane): Session | undefined {
    return lane === "renewals" ? this.available("calls") : undefined;
  }

  async #connectTo(endpoint: URL, address: string): Promise<Session> {
    if (this.#isClosed) {
      throw new Error("the client was closed");
    }
    const session = new Session(endpoint, address, this.#settings.tls?.context);
    this.#open.add(session);
    session.onClose(() => this.#open.delete(session));
    await session.connected;
    return session;
  }
}

/** Takes turns over targets. Starts at a random one, so that processes spread. */
class RoundRobin {
  readonly #next = new Map<Lane, number>();
  /** A lane's first session goes to the target that worked last. */
  #last = Math.floor(Math.random() * 2 ** 30);

  /** Returns the first session that connects, skipping targets that fail or are slow. */
  async connect<T>(lane: Lane, targets: readonly T[], open: (target: T) => Promise<Session>): Promise<Session> {
    const attempts: Promise<{ session: Session; turn: number }>[] = [];
    for (let turn = this.#next.get(lane) ?? this.#last; attempts.length < targets.length; turn += 1) {
      attempts.push(open(targets[turn % targets.length] as T).then((session) => ({ session, turn })));
      const connected = Promise.any(attempts).catch(() => undefined);
      if (await withTimeout(HEAD_START, connected, { keepsAlive: false })) {
        break;
      }
    }
    const winner = await Promise.any(attempts);
    this.#last = winner.turn;
    this.#next.set(lane, winner.turn + 1);
    for (const attempt of attempts) {
      attempt.then(({ session }) => session === winner.session || session.end()).catch(() => {});
    }
    return winner.session;
  }
}
