import { once } from "node:events";
import type { Server } from "node:http";
import type { AddressInfo } from "node:net";
import { setImmediate as turn } from "node:timers/promises";
import { gzipSync } from "node:zlib";
import { headerValues, parseKey } from "../src/http/key.js";
import type {
  IdempotencyEvent,
  IdempotencyHandle,
  IdempotencyOptions,
  IdempotencyOverrides,
} from "../src/http/options.js";
import { NoEffect } from "../src/index.js";

export const MAX_BODY = 4 * 1024 * 1024;
/** The status with which each path redirects to `/orders`. */
export const MOVED: Partial<Record<string, 307 | 308>> = { "/orders/": 307, "/orders/moved": 308 };
export const TIMEOUT = 2_000;
export const CORS = { origin: ["https://a.example", "https://b.example"] };
const CHUNK_SIZE = 64 * 1024;
const HOOKS = ["claimed", "replayed", "conflict", "mismatch", "lost", "storeError"] as const;

type Headers = Record<string, string | string[]>;

/** A framework-independent request. */
export interface OrderRequest {
  rawHeaders: readonly string[];
  headers: Readonly<Record<string, string | string[] | undefined>>;
  /** Parsed JSON, or the bytes that were read. */
  body: unknown;
  handle: IdempotencyHandle | undefined;
}

/** A framework-independent response. */
export interface OrderResponse {
  order: number;
  status: number;
  headers: Headers;
  body: string | Buffer | AsyncIterable<Buffer | string> | undefined;
  /** To be run once the response has ended. */
  background: (() => Promise<void>) | undefined;
}

interface Gate {
  readonly opened: Promise<void>;
  readonly open: () => void;
}

/** The application under test, shared by all frameworks. Its state is in memory. */
export class OrderService {
  readonly #runs = new Map<string, number>();
  readonly #hooks = new Map(HOOKS.map((hook) => [hook, 0]));
  readonly #gates = new Map<string, Gate>();
  readonly #flags = new Set(["sees-handler"]);
  /** Responses by order number, for `restore`. */
  readonly #responses = new Map<number, () => { status: number; headers: Headers; body: string | Buffer }>();
  #orders = 0;
  #reads = 0;

  runs(): Record<string, number> {
    return Object.fromEntries(this.#runs);
  }

  hooks(): Record<string, number> {
    return Object.fromEntries(this.#hooks);
  }

  open(gate: string): void {
    this.#gate(gate).open();
  }

  hasFlag(name: string): boolean {
    return this.#flags.has(name);
  }

  read(order: number): { order: number; reads: number } {
    this.#reads += 1;
    return { order, reads: this.#reads };
  }

  /** The options of each route, by its path. */
  options<R>(headersOf = (request: R) => (request as OrderRequest).headers): {
    orders: IdempotencyOptions<R>;
    others: Record<string, IdempotencyOverrides<R>>;
  } {
    const count = (hook: (typeof HOOKS)[number]) => (_: IdempotencyEvent<R>) => {
      this.#hooks.set(hook, (this.#hooks.get(hook) ?? 0) + 1);
    };
    const orders: IdempotencyOptions<R> = {
      scope: (request) => {
        const user = userOf(headersOf(request));
        return /^\d+$/.test(user) ? Number(user) : user;
      },
      onLeaseOver: "takeOver",
      lease: 3_000,
      onClaimed: count("claimed"),
      onReplayed: count("replayed"),
      onConflict: count("conflict"),
      onMismatch: count("mismatch"),
      onLost: count("lost"),
      onStoreError: count("storeError"),
    };
    const others: Record<string, IdempotencyOverrides<R>> = {
      optional: { required: false },
      waiting: { wait: 5_000 },
      uncertain: { onLeaseOver: "markUncertain" },
      open: { failOpen: true },
      reference: {
        storeAs: ({ headers }) => ({ order: Number(headers.find(([name]) => name.toLowerCase() === "x-order")?.[1]) }),
        restore: (reference) => this.#responses.get((reference as { order: number }).order)?.(),
      },
      "keep-errors": { storedStatuses: (status) => status >= 200 },
      "drop-4xx": { storedStatuses: (status) => status >= 200 && status < 300 },
      brief: { responseRetention: 1_000 },
      patch: {},
      shaped: { problemBody: ({ kind }) => ({ error: { code: kind } }) },
      private: {},
      timed: {},
      cors: {},
      nested: { onLeaseOver: "markUncertain" },
    };
    return { orders, others };
  }

  /** Handles an order. Errors propagate to the framework. */
  async order(request: OrderRequest): Promise<OrderResponse> {
    const key = bareKey(request.rawHeaders);
    this.#runs.set(key, (this.#runs.get(key) ?? 0) + 1);
    const directives = parseDirectives(request.headers["x-do"]);
    const gate = directives.get("gate");
    if (gate !== undefined) {
      await this.#gate(gate).opened;
    }
    if (directives.has("until-lost") && request.handle !== undefined && !request.handle.signal.aborted) {
      await once(request.handle.signal, "abort");
    }
    if (directives.has("checkpoint")) {
      await request.handle?.saveCheckpoint("started");
    }
    if (directives.has("refuse")) {
      const headers: Headers = { "Content-Type": "text/plain" };
      if (directives.get("refuse")?.startsWith("3")) {
        headers.Location = "/receipt";
      }
      return { order: 0, status: Number(directives.get("refuse")), headers, body: "refused", background: undefined };
    }
    if (directives.has("throw")) {
      throw new Error("told to throw");
    }
    if (directives.has("throw-no-effect")) {
      throw new NoEffect("told to throw before anything was changed");
    }
    this.#orders += 1;
    const response = this.#response(this.#orders, request, directives);
    const { status, headers, order } = response;
    const { "Set-Cookie": _, ...kept } = headers;
    this.#responses.set(order, () => ({ status, headers: kept, body: fullBody(directives, response) }));
    return response;
  }

  #response(order: number, request: OrderRequest, directives: ReadonlyMap<string, string>): OrderResponse {
    const { handle } = request;
    const common: Headers = { "X-Order": String(order), "Set-Cookie": `session=${order}; Path=/` };
    if (handle !== undefined) {
      common["X-Attempt"] = String(handle.attempt);
      common["X-Taken-Over"] = String(handle.takenOver);
      common["X-Downstream"] = handle.downstreamKey("payment");
    }
    if (directives.has("credential")) {
      common.Authorization = `Bearer secret-${order}`;
    }
    const flag = directives.get("background");
    const background =
      flag === undefined
        ? undefined
        : async () => {
            await this.#gate(flag).opened;
            this.#flags.add(flag);
          };
    const respond = (status: number, headers: Headers, body: OrderResponse["body"]): OrderResponse => ({
      order,
      status,
      headers: { ...common, ...headers },
      body,
      background,
    });
    const status = directives.get("status");
    if (status !== undefined) {
      const body = { type: "about:blank", status: Number(status), order };
      return respond(Number(status), { "Content-Type": "application/problem+json" }, JSON.stringify(body));
    }
    if (directives.has("empty")) {
      return respond(204, {}, undefined);
    }
    if (directives.has("binary")) {
      const bytes = Buffer.from(Array.from({ length: 256 }, (_, at) => at));
      return respond(201, { "Content-Type": "application/octet-stream" }, bytes);
    }
    if (directives.has("stream")) {
      return respond(201, { "Content-Type": "text/plain" }, lines(order));
    }
    const size = directives.get("big");
    if (size !== undefined) {
      return respond(201, { "Content-Type": "application/octet-stream" }, chunks(Number(size)));
    }
    const headers: Headers = {
      "Content-Type": "application/json",
      Location: `/orders/${order}`,
      "Cache-Control": "no-store",
    };
    if (directives.has("hop")) {
      Object.assign(headers, {
        Connection: "X-Hop",
        "X-Hop": "1",
        "Keep-Alive": "timeout=7",
        "Proxy-Authenticate": "Basic",
      });
    }
    if (directives.has("twice")) {
      headers.Link = [`</orders/${order}>; rel="self"`, '</orders>; rel="collection"'];
    }
    const body = { order, ...ordered(request.body), by: userOf(request.headers) };
    if (directives.has("gzip")) {
      const encoding = { "Content-Encoding": "gzip", Vary: "Accept-Encoding" };
      return respond(201, { ...headers, ...encoding }, gzipSync(JSON.stringify(body)));
    }
    return respond(201, headers, JSON.stringify(body));
  }

  #gate(name: string): Gate {
    let gate = this.#gates.get(name);
    if (gate === undefined) {
      let open = () => {};
      const opened = new Promise<void>((resolve) => {
        open = resolve;
      });
      gate = { opened, open };
      this.#gates.set(name, gate);
    }
    return gate;
  }
}

/** Prints the startup line that the suite waits for. */
export function announce(server: Server): void {
  const { port } = server.address() as AddressInfo;
  process.stdout.write(`listening on http://127.0.0.1:${port}\n`);
}

/** The port to listen on; 0 takes a free one. */
export function port(): number {
  return Number(process.env.PORT ?? 0);
}

function userOf(headers: OrderRequest["headers"]): string {
  const user = headers["x-user"];
  return typeof user === "string" && user !== "" ? user : "anonymous";
}

function bareKey(rawHeaders: readonly string[]): string {
  try {
    return parseKey(headerValues(rawHeaders, "Idempotency-Key")) ?? "";
  } catch {
    return "";
  }
}

function parseDirectives(header: string | string[] | undefined): Map<string, string> {
  const words = typeof header === "string" && header !== "" ? header.split(";") : [];
  return new Map(
    words.map((word) => {
      const [name = "", value = ""] = word.split("=");
      return [name, value];
    }),
  );
}

function ordered(body: unknown): { item: unknown; amount: unknown } {
  if (body instanceof Uint8Array) {
    return { item: null, amount: body.length };
  }
  const { item = null, amount = 0 } = (body ?? {}) as { item?: unknown; amount?: unknown };
  return { item, amount };
}

async function* lines(order: number): AsyncGenerator<string> {
  for (const line of threeLines(order)) {
    yield line;
    await turn();
  }
}

function threeLines(order: number): string[] {
  return [`one of ${order},`, `two of ${order},`, `three of ${order}`];
}

async function* chunks(size: number): AsyncGenerator<Buffer> {
  for (let at = 0; at < size; at += CHUNK_SIZE) {
    yield bytes(at, Math.min(CHUNK_SIZE, size - at));
  }
}

function bytes(from: number, length: number): Buffer {
  const piece = Buffer.allocUnsafe(length);
  for (let at = 0; at < length; at += 1) {
    piece[at] = (from + at) % 251;
  }
  return piece;
}

function fullBody(directives: ReadonlyMap<string, string>, { order, body }: OrderResponse): string | Buffer {
  if (body === undefined) {
    return "";
  }
  if (typeof body === "string" || body instanceof Buffer) {
    return body;
  }
  return directives.has("stream") ? threeLines(order).join("") : bytes(0, Number(directives.get("big")));
}
