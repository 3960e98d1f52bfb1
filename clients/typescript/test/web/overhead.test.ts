import assert from "node:assert/strict";
import { test } from "node:test";
import { expressIn, world } from "./support.js";

const shared = world();

test("a short request sends two RPCs", async (t) => {
  const post = await expressIn(shared).serveRoute(t, {}, (_req, res) => void res.sendStatus(201));
  assert.equal((await post()).status, 201);
  // A stream is counted when it ends.
  await shared.client.close();

  const metrics = await (await fetch(`${shared.service.httpEndpoint}/metrics`)).text();
  const calls = metrics.matchAll(
    /^grpc_server_handled_total.*CoordinationService",grpc_method="(\w+)".* ([1-9]\d*)$/gm,
  );
  assert.deepEqual([...calls].map(([, method, count]) => `${method} ${count}`).sort(), ["Claim 1", "Complete 1"]);
});
