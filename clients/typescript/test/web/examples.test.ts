import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { rm } from "node:fs/promises";
import { join } from "node:path";
import { after, test } from "node:test";
import { getRequestListener } from "@hono/node-server";
import { ExpressAdapter } from "@nestjs/platform-express";
import { FastifyAdapter } from "@nestjs/platform-fastify";
import ts from "typescript";
import { withIdempotency } from "../../src/fetch.js";
import { claimlock } from "../../src/index.js";
import { fastifyListener, nestListener } from "./adapters.js";
import { extractExamples } from "./examples.js";
import { listen, world } from "./support.js";

const compilerOptions = { target: ts.ScriptTarget.ES2025, module: ts.ModuleKind.ES2022, experimentalDecorators: true };
const directory = await extractExamples("js", (source) => ts.transpile(source, compilerOptions));
const example = (section: string) => import(join(directory, `${section}.js`));
const here = world();
after(() => rm(directory, { recursive: true }));

const examples = {
  Express: async () => (await example("Express")).app,
  Fastify: async () => fastifyListener((await example("Fastify")).app),
  "NestJS on Express": async () => nestListener((await example("NestJS")).AppModule, new ExpressAdapter()),
  "NestJS on Fastify": async () => nestListener((await example("NestJS")).AppModule, new FastifyAdapter()),
  Hono: async () => getRequestListener((await example("Hono")).app.fetch),
  "Next.js": async () => getRequestListener((await example("Next")).POST),
};

for (const [name, load] of Object.entries(examples)) {
  test(`${name} example isolates users and charges once`, async (t) => {
    process.env.CLAIMLOCK_ENDPOINT = here.service.endpoint;
    t.after(() => claimlock().close());
    const post = await listen(t, await load());
    const { provider } = await example("services");
    Object.assign(provider, { charges: 0, failsAfterCharge: false });
    let key = randomUUID();
    const order = (credentials: object) =>
      post({
        key,
        path: "/orders",
        body: '{"amount":3}',
        headers: { "Content-Type": "application/json", ...credentials },
      });
    assert.equal((await order({ Authorization: "Bearer expired" })).status, 401);
    for (const [user, id] of Object.entries({ anna: 0, bert: 42 })) {
      const first = await order({ Authorization: `Bearer ${user}` });
      const retry = await order({ Authorization: `Bearer ${user}` });
      const payment = JSON.parse(first.text);
      assert.deepEqual(
        [first.status, first.isReplay, payment.user, payment.order],
        [201, false, { id }, { amount: 3 }],
      );
      assert.match(payment.key, /^[0-9a-f]{32}$/);
      assert.deepEqual([retry.status, retry.isReplay, retry.text], [201, true, first.text]);
    }
    assert.equal((await order({})).status, 401);
    assert.equal(provider.charges, 2);

    key = randomUUID();
    provider.failsAfterCharge = true;
    const failure = await order({ Authorization: "Bearer anna" });
    const retry = await order({ Authorization: "Bearer anna" });
    assert.deepEqual([failure.status, retry.status, provider.charges], [500, 409, 3]);
  });
}

test("Stripe error body example", async () => {
  const { problemBody } = await example("Error");
  const handler = withIdempotency(() => new Response(), { shared: true, onLeaseOver: "takeOver", problemBody });
  const response = await handler(new Request("http://localhost/", { method: "POST" }));
  assert.match(await response.text(), /^{"error":{"type":"idempotency_error","code":"key-missing"/);
});
