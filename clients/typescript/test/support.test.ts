import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { connect, createServer } from "node:net";
import { it } from "node:test";
import { freePort, service, until } from "./support.js";

/** Whether an open socket has this loopback port, in which case the kernel does not assign it. */
function isReserved(port: number): boolean {
  const established = ` 0100007F:${port.toString(16).toUpperCase()} \\S+ 01 `;
  return new RegExp(`:${established}`).test(readFileSync("/proc/net/tcp", "utf8"));
}

it("a reserved port outlasts its listener, and refuses connections", async () => {
  const port = await freePort();
  const listener = createServer().listen(port, "127.0.0.1");
  await once(listener, "listening");
  await once(listener.close(), "close");
  assert(isReserved(port));
  await assert.rejects(once(connect(port, "127.0.0.1"), "connect"), { code: "ECONNREFUSED" });
});

it("a killed server keeps its ports until it is stopped", async () => {
  await using server = await service();
  const ports = [server.endpoint, server.httpEndpoint].map((url) => Number(new URL(url).port));
  await server.kill();
  assert(ports.every(isReserved));
  await server.stop();
  // The control. Another process could take one of the released ports by now.
  await until("the ports are released", () => !ports.every(isReserved));
});

it("a timed-out wait shows what it saw and the server's log", async () => {
  await using server = await service();
  await until("the server logs", () => server.log.includes("redis is available"));
  const waiting = until("nothing", () => server.log === "", 0);
  await assert.rejects(waiting, /last saw false from .*server\.log.*redis is available/s);
});
