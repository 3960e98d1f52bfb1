import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import type { OutgoingHttpHeaders } from "node:http";
import type { AddressInfo } from "node:net";
import { test } from "node:test";
import fastify from "fastify";
import { idempotency } from "../../src/fastify.js";
import { send, world } from "./support.js";

const here = world();

test("content type without a body", { timeout: 30_000 }, async (t) => {
  const app = fastify();
  await app.register(idempotency, { client: here.client, shared: true, onLeaseOver: "takeOver" });
  let runs = 0;
  app.post("/", async (request) => ({ runs: ++runs, body: request.body ?? null }));
  await app.listen({ port: 0, host: "127.0.0.1" });
  t.after(() => {
    app.server.closeAllConnections();
    return app.close();
  });
  const { port } = app.server.address() as AddressInfo;
  const kinds: OutgoingHttpHeaders[] = [
    { "Content-Type": "text/plain" },
    { "Content-Type": "text/plain", "Content-Length": 0 },
    { "Content-Type": "text/plain", "Transfer-Encoding": "chunked" },
  ];
  for (const headers of kinds) {
    const key = randomUUID();
    const first = await send(port, { key, headers });
    assert.deepEqual([first.status, JSON.parse(first.text).body], [200, ""]);
    const second = await send(port, { key, headers });
    assert.deepEqual([second.status, second.isReplay, second.text], [200, true, first.text]);
  }
  // The same response as without the plugin.
  const empty = await send(port, { headers: { "Content-Type": "application/json" } });
  assert.equal(empty.status, 400);
  assert.match(empty.text, /FST_ERR_CTP_EMPTY_JSON_BODY/);
});
