import assert from "node:assert/strict";
import { test } from "node:test";
import express from "express";
import { idempotency } from "../../src/express.js";
import { send, serve, world } from "./support.js";

const shared = world();

test("a short request sends two RPCs", async (t) => {
  const app = express().post(
    "/",
    idempotency({ client: shared.client, shared: true, onLeaseOver: "takeOver" }),
    (_, res) => {
      res.sendStatus(201);
    },
  );
  const { port, close } = await serve(app);
  t.after(close);
  assert.equal((await send(port)).status, 201);
  // A stream is counted when it ends.
  await shared.client.close();

  const metrics = await (await fetch(`${shared.service.httpEndpoint}/metrics`)).text();
  const calls = metrics.matchAll(
    /^grpc_server_handled_total.*CoordinationService",grpc_method="(\w+)".* ([1-9]\d*)$/gm,
  );
  assert.deepEqual([...calls].map(([, method, count]) => `${method} ${count}`).sort(), ["Claim 1", "Complete 1"]);
});
