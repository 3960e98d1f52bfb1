import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import http from "node:http";
import type { AddressInfo } from "node:net";
import { after, before, type TestContext } from "node:test";
import { promisify } from "node:util";
import express, { type ErrorRequestHandler, type Request, type RequestHandler } from "express";
import { type IdempotencyOptions, idempotency } from "../../src/express.js";
import { Claimlock } from "../../src/index.js";
import type { TestServer } from "../../src/testing.js";
import { eventually, service as start } from "../support.js";

export { eventually };

/** A received response. */
export interface Answer {
  status: number;
  statusMessage: string;
  /** Keyed by lower-case name. */
  headers: Record<string, string | string[]>;
  bytes: Buffer;
  text: string;
  trailers: NodeJS.Dict<string>;
  isReplay: boolean;
}

/** A request to send. */
export interface Sending {
  method?: string;
  path?: string;
  key?: string | undefined;
  headers?: http.OutgoingHttpHeaders;
  body?: string | Buffer;
  agent?: http.Agent;
}

/** A server and a client shared by the tests of a file. */
export function world(): { readonly client: Claimlock; readonly service: TestServer } {
  let service: TestServer;
  let client: Claimlock;
  before(async () => {
    service = await start();
    client = new Claimlock({ endpoint: service.endpoint, tenant: "", callTimeout: 20_000 });
  });
  after(async () => {
    await client?.close();
    await service?.stop();
  });
  return {
    get client() {
      return client;
    },
    get service() {
      return service;
    },
  };
}

/** Serves an application until `close` is called. */
export async function serve(
  handler: http.RequestListener,
): Promise<{ port: number; server: http.Server; close(): Promise<void> }> {
  const server = http.createServer(handler).listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address() as AddressInfo;
  const close = async () => {
    server.closeAllConnections();
    server.close();
    await once(server, "close");
  };
  return { port, server, close };
}

/** Sends requests to one server, by default all with the same key. */
export function senderTo(server: http.Server) {
  const { port } = server.address() as AddressInfo;
  const key = randomUUID();
  return Object.assign((sending: Sending = {}) => send(port, { key, ...sending }), {
    port,
    server,
    /** Starts a request that the test may abort. */
    begin: (sending: Sending = {}) => begin(port, { key, ...sending }).on("error", () => {}),
  });
}

export type Sender = ReturnType<typeof senderTo>;

/** Serves an application until the test ends. */
export async function listen(t: TestContext, listener: http.RequestListener): Promise<Sender> {
  const { server, close } = await serve(listener);
  t.after(close);
  return senderTo(server);
}

/** Retries until the response has this status, or is a problem of this kind. */
export function retryUntil(post: Sender, expected: number | string): Promise<Answer> {
  return eventually(`a response with ${expected}`, async () => {
    const answer = await post();
    return (typeof expected === "number" ? answer.status : kindOf(answer)) === expected && answer;
  });
}

/** Waits until the server has this many open connections. */
export function untilConnections({ server }: Sender, expected: number): Promise<true> {
  const count = promisify(server.getConnections.bind(server));
  return eventually(`${expected} connections`, async () => (await count()) === expected);
}

/** Sends a request, with a new key unless one is given. */
export async function send(port: number, sending: Sending = {}): Promise<Answer> {
  const request = begin(port, sending);
  const [response] = (await once(request, "response")) as [http.IncomingMessage];
  return await whole(response);
}

/** Starts a request. The caller handles `error` events. */
export function begin(port: number, sending: Sending = {}): http.ClientRequest {
  const { method = "POST", path = "/", body, agent } = sending;
  const key = "key" in sending ? sending.key : randomUUID();
  const headers = { ...(key === undefined ? {} : { "Idempotency-Key": key }), ...sending.headers };
  const request = http.request({ host: "127.0.0.1", port, method, path, headers, agent: agent ?? false });
  request.end(body);
  return request;
}

/** Reads a response to its end. */
export async function whole(response: http.IncomingMessage): Promise<Answer> {
  const chunks: Buffer[] = [];
  for await (const chunk of response) {
    chunks.push(chunk);
  }
  const bytes = Buffer.concat(chunks);
  return {
    status: response.statusCode ?? 0,
    statusMessage: response.statusMessage ?? "",
    headers: Object.fromEntries(
      Object.entries(response.headersDistinct).map(([name, values = []]) => [
        name,
        values.length === 1 ? (values[0] as string) : values,
      ]),
    ),
    bytes,
    text: bytes.toString(),
    trailers: response.trailers,
    isReplay: response.headers["idempotency-replayed"] === "true",
  };
}

/** The kind of a problem response. */
export function kindOf(answer: Answer): string {
  assert.match(String(answer.headers["content-type"]), /^application\/problem\+json(; charset=utf-8)?$/);
  const problem = JSON.parse(answer.text);
  assert.equal(problem.status, answer.status);
  return problem.type.replace("https://claimlock.io/problems/", "");
}

/** The parts of a response that do not depend on its framing. */
function essence({ status, headers, text }: Answer, ...without: string[]): object {
  const of = { ...headers };
  for (const name of ["date", "connection", "keep-alive", "transfer-encoding", "content-length", ...without]) {
    delete of[name];
  }
  return { status, headers: of, text };
}

/** Checks that the first response and the replay at / equal the unprotected response at /bare, and returns them. */
export async function assertTransparent(post: Sender): Promise<[first: Answer, replay: Answer]> {
  const bare = await post({ path: "/bare" });
  const first = await post();
  const second = await post();
  assert.deepEqual(essence(first), essence(bare));
  assert.equal(first.isReplay, false);
  assert.equal(second.isReplay, true);
  assert.deepEqual(essence(second, "idempotency-replayed"), essence(first));
  return [first, second];
}

export type Overrides = Partial<IdempotencyOptions<Request>>;

/** Express middleware and routes that use the client of a {@link world}. */
export function expressIn(here: { readonly client: Claimlock }) {
  const protect = (overrides: Overrides = {}): RequestHandler => {
    const options = { client: here.client, onLeaseOver: "takeOver", shared: true, ...overrides };
    return idempotency(options as IdempotencyOptions<Request>);
  };
  /** Serves one protected handler, followed by error handlers, until the test ends. */
  const serveRoute = (
    t: TestContext,
    overrides: Overrides,
    handler: RequestHandler,
    ...after: ErrorRequestHandler[]
  ) => {
    const app = express().set("env", "test").post("/", protect(overrides), handler);
    return listen(t, after.length === 0 ? app : app.use(after));
  };
  return { protect, serveRoute };
}

/** A promise and the function that resolves it. */
export function gate(): { opened: Promise<void>; open: () => void } {
  let open = () => {};
  const opened = new Promise<void>((resolve) => {
    open = resolve;
  });
  return { opened, open };
}
