import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import dns from "node:dns";
import { once } from "node:events";
import * as http2 from "node:http2";
import { type AddressInfo, connect, createServer, type Server } from "node:net";
import { describe, it, type TestContext } from "node:test";
import { Code, ConnectError, type ConnectRouter } from "@connectrpc/connect";
import { connectNodeAdapter } from "@connectrpc/connect-node";
import { ErrorInfoSchema } from "../src/gen/google/rpc/error_details_pb.js";
import { Claimlock, ClaimlockError, proto } from "../src/index.js";
import { resolveSettings } from "../src/settings.js";
import { Connection } from "../src/transport/connection.js";
import { NotConnected } from "../src/transport/failure.js";
import { errorOf, freePort, pause, until } from "./support.js";

/** Listens on a loopback address until the test ends, and returns the port. */
async function listen(context: TestContext, server: Server, host: string, port = 0): Promise<number> {
  await once(server.listen(port, host), "listening");
  context.after(() => server.close());
  return (server.address() as AddressInfo).port;
}

/** Responds with only an unknown field, which is valid for every unary RPC. An empty message would mean a rotation. */
function respond(stream: http2.ServerHttp2Stream): void {
  stream.respond({ ":status": 200, "content-type": "application/grpc" }, { waitForTrailers: true });
  stream.on("wantTrailers", () => stream.sendTrailers({ "grpc-status": "0" }));
  stream.end(Buffer.of(0, 0, 0, 0, 2, 0x78, 0));
}

/** Resolves `claimlock.test` to the current contents of `addresses`, in a different order each time. */
function mockDns(context: TestContext, addresses: string[]): void {
  const { lookup } = dns;
  context.mock.method(dns, "lookup", (host: string, options: object, done: (...result: unknown[]) => void) => {
    if (host === "claimlock.test" && addresses.length > 0) {
      done(
        null,
        addresses.reverse().map((address) => ({ address, family: 4 })),
      );
    } else if (host.endsWith(".test")) {
      done(new Error(`getaddrinfo ENOTFOUND ${host}`));
    } else {
      lookup(host, options, done);
    }
  });
}

describe("connections", () => {
  it("rotate addresses and follow DNS", async (context) => {
    const used: string[] = [];
    let port = 0;
    for (const address of ["127.0.0.1", "127.0.0.2", "127.0.0.3"]) {
      const server = http2.createServer().on("stream", (stream: http2.ServerHttp2Stream, headers) => {
        used.push(address);
        assert.equal(headers[":authority"], `claimlock.test:${port}`);
        stream.session?.goaway();
        respond(stream.resume());
      });
      port = await listen(context, server, address, port);
    }
    const addresses = ["127.0.0.1", "127.0.0.2"];
    mockDns(context, addresses);
    const endpoint = `http://missing.test:${port}, http://claimlock.test:${port}`;
    for (let clients = 0; clients < 40; clients += 1) {
      await using client = new Claimlock({ endpoint });
      await client.releaseLock({});
    }
    assert.equal(new Set(used.splice(0)).size, 2);

    await using client = new Claimlock({ endpoint });
    for (let calls = 0; calls < 6; calls += 1) {
      await client.releaseLock({});
    }
    assert(
      used.every((address, at) => address !== used[at + 1]),
      used.join(),
    );
    addresses.splice(0, 2, "127.0.0.3");
    await client.releaseLock({});
    assert.equal(used.at(-1), "127.0.0.3");
    // The lookup fails, so the last addresses are used.
    addresses.pop();
    await client.releaseLock({});
  });

  it("leave a proxy that reports an outage, and ignore its ErrorInfo", async (context) => {
    const details = [{ desc: ErrorInfoSchema, value: { reason: "RESPONSE_LOST", domain: "proxy.example" } }];
    const releaseLock = () => Promise.reject(new ConnectError("", Code.Unavailable, undefined, details));
    const routes = (router: ConnectRouter) => router.service(proto.CoordinationService, { releaseLock });
    const healthy = http2.createServer().on("stream", (stream: http2.ServerHttp2Stream) => respond(stream.resume()));
    const port = await listen(context, healthy, "127.0.0.1");
    for (const proxy of [
      http2.createServer((_, response) => response.writeHead(503).end()),
      http2.createServer(connectNodeAdapter({ routes })),
    ]) {
      const endpoint = `http://127.0.0.1:${await listen(context, proxy, "127.0.0.1")},http://127.0.0.1:${port}`;
      const startAtFirst = context.mock.method(Math, "random", () => 0);
      await using client = new Claimlock({ endpoint });
      startAtFirst.mock.restore();
      await client.releaseLock({});
    }
  });

  it("limit reconnects", async (context) => {
    let count = 0;
    const server = createServer((socket) => socket.destroy()).on("connection", () => count++);
    await using client = new Claimlock({ endpoint: `http://127.0.0.1:${await listen(context, server, "127.0.0.1")}` });
    const started = performance.now();
    await Promise.all(Array.from({ length: 100 }, () => errorOf(client.releaseLock({}, { timeout: 2000 }))));
    assert(count <= 11 + (performance.now() - started) / 100, `${count} connections`);
  });

  it("bypass a stalled DNS lookup", async (context) => {
    const port = await listen(context, http2.createServer(), "127.0.0.1");
    const { lookup } = dns;
    context.mock.method(dns, "lookup", (host: string, options: object, done: () => void) => {
      return host === "stalled.test" || lookup(host, options, done);
    });
    context.mock.method(Math, "random", () => 0);
    const connection = new Connection(resolveSettings({ endpoint: `http://stalled.test,http://127.0.0.1:${port}` }));
    context.after(() => connection.close());
    // The lookup itself times out after 3 s.
    assert(await Promise.race([connection.session(), pause(2500)]));
  });

  it("give up on an address that drops packets", async (context) => {
    // The kernel drops connection requests once the backlog of a stopped listener is full.
    const script = `const server = net.createServer().listen({ host: "127.0.0.1", port: 0, backlog: 1 }, () => {
      fs.writeSync(1, String(server.address().port));
      process.kill(process.pid, "SIGSTOP");
    })`;
    const listener = spawn(process.execPath, ["--eval", script]);
    const port = Number(await once(listener.stdout, "data"));
    const queued = [connect(port, "127.0.0.1"), connect(port, "127.0.0.1")];
    context.after(() => {
      for (const socket of queued) {
        socket.destroy();
      }
      listener.kill("SIGKILL");
    });
    await Promise.all(queued.map((socket) => once(socket, "connect")));
    const connection = new Connection(resolveSettings({ endpoint: `http://127.0.0.1:${port}` }));
    context.after(() => connection.close());
    await assert.rejects(Promise.race([connection.session(), pause(10_000)]), NotConnected);
  });

  it("report why each address failed", async (context) => {
    const port = await freePort();
    mockDns(context, ["127.0.0.1", "127.0.0.2"]);
    await using client = new Claimlock({
      endpoint: `http://claimlock.test:${port},http://missing.test`,
      callTimeout: 1000,
    });
    const error = await errorOf(client.releaseLock({}));
    assert(error instanceof ClaimlockError);
    assert.deepEqual([error.kind, error.nothingHappened], ["UNAVAILABLE", true]);
    for (const cause of ["ECONNREFUSED 127.0.0.1", "ECONNREFUSED 127.0.0.2", "ENOTFOUND missing.test"]) {
      assert(error.message.includes(cause), error.message);
    }
  });

  it("keep a quiet call open after GOAWAY", async (context) => {
    let calls = 0;
    const server = http2.createServer().on("stream", (stream: http2.ServerHttp2Stream) => {
      calls += 1;
      stream.resume().session?.goaway();
      // Longer than it takes to detect a dead connection.
      setTimeout(() => stream.destroyed || respond(stream), calls === 1 ? 6000 : 0);
    });
    await using client = new Claimlock({ endpoint: `http://127.0.0.1:${await listen(context, server, "127.0.0.1")}` });
    await client.acquireLock({ wait: { seconds: 60n } });
    assert.equal(calls, 1);
  });

  it("keep endOnClose if reopening fails", async (context) => {
    const granted = { lockToken: "token", leaseLeft: { seconds: 6n } };
    const streams: http2.Http2ServerResponse[] = [];
    const claimlock = connectNodeAdapter({
      routes: (router) =>
        router.service(proto.CoordinationService, {
          acquireLock: () => ({ outcome: { case: "acquired", value: granted } }),
          renewLock: () => {
            // The renewal was due while the second stream was opening. Only now does the proxy fail it.
            streams[1]?.writeHead(502).end();
            return { outcome: { case: "renewed", value: granted } };
          },
          async *keepAlive(requests) {
            const { requestId } = (await requests[Symbol.asyncIterator]().next()).value;
            yield { requestId, outcome: { case: "renewed", value: granted } };
            yield { outcome: { case: "draining", value: {} } };
          },
        }),
    });
    const server = http2.createServer((request, response) => {
      if (!request.url.endsWith("/KeepAlive") || streams.push(response) === 1) {
        claimlock(request, response);
      }
    });
    await using client = new Claimlock({ endpoint: `http://127.0.0.1:${await listen(context, server, "127.0.0.1")}` });
    const lock = await client.lock("r", { lease: 6000, endOnClose: true });
    await until("a third stream opens", () => streams.length > 2 || lock.signal.aborted);
    assert.equal(lock.signal.reason, undefined);
  });
});
