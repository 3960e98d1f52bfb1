// Requires the entry points named by the arguments, then makes a traced claim.
const assert = require("node:assert/strict");
const { test } = require("node:test");
const { Claimlock } = require("@claimlock/client");
const { startClaimlock } = require("@claimlock/client/testing");
const { propagation } = require("@opentelemetry/api");

for (const entry of process.argv.slice(2)) {
  test(`${entry} has the same exports with require() and import`, async () => {
    const names = Object.keys(require(entry)).filter((name) => name !== "__esModule");
    assert.deepEqual(names.sort(), Object.keys(await import(entry)));
  });
}

test("a claim uses the application's OpenTelemetry propagator", async (t) => {
  const inject = t.mock.fn();
  propagation.setGlobalPropagator({ inject });
  const server = await startClaimlock();
  const client = new Claimlock({ endpoint: server.endpoint });
  t.after(() => client.close().finally(() => server.stop()));

  assert.equal((await client.idempotent({ key: "order-1001", onLeaseOver: "takeOver" }, async () => 1)).value, 1);
  assert(inject.mock.callCount() > 0);
});
