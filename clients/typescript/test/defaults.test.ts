import assert from "node:assert/strict";
import { test } from "node:test";
import { Injectable, Module } from "@nestjs/common";
import { NestFactory } from "@nestjs/core";
import { Cron } from "@nestjs/schedule";
import { Claimlock, type ClaimRequest, LockHeld, Mismatch, StoredResponse } from "../src/index.js";
import { ClaimlockModule, Locked } from "../src/nest.js";
import { startClaimlock } from "../src/testing.js";
import { storedResponseToWire } from "../src/transport/wire.js";
import { stringify } from "../src/util/extended-json.js";
import { claimed, errorOf, serverAndClient, unique } from "./support.js";

const { running: server, client } = await serverAndClient();

const never = () => assert.fail("the work must not run");
const refused = (message: RegExp) => ({ kind: "INVALID", nothingHappened: true, message });
const newRequest = (more: object = {}): ClaimRequest => ({ key: unique("key"), onLeaseOver: "markUncertain", ...more });

test("a claim needs a policy", async () => {
  const missing = refused(/"markUncertain".*"takeOver".*0\.7\.0/);
  // @ts-expect-error
  await assert.rejects(client.idempotent({ key: "k" }, never), missing);
  // @ts-expect-error
  await assert.rejects(client.begin({ key: "k" }), missing);
});

test("a scope that identifies nobody is refused", async () => {
  for (const scope of [undefined, null, "undefined", "null", `user:${{}}`, { id: 1 }, [], Number.NaN, () => "ann"]) {
    for (const json of [undefined, 1, new Map()]) {
      await assert.rejects(client.idempotent(newRequest({ scope, json }), never), refused(/^scope: .*scope: ""/));
    }
  }
  for (const [first, same] of [
    [{}, { scope: "" }],
    [{ scope: 7 as never }, { scope: "7" }],
  ]) {
    const request = newRequest();
    await client.idempotent({ ...request, ...first }, () => 1);
    assert((await client.idempotent({ ...request, ...same }, never)).replayed);
  }
});

test("every call refuses a misspelt option", async () => {
  const typo = { tpyo: 1 } as never;
  await using claim = await claimed(client, newRequest());
  await using lock = await client.lock(unique("lock"), { lease: 60_000, renew: false });
  await using group = await client.lockAll([unique("lock")], { lease: 60_000, renew: false });
  for (const call of [
    () => new Claimlock(typo),
    () => Claimlock.fromEnv(typo),
    () => client.idempotent(newRequest(typo), never),
    () => client.begin(newRequest(typo)),
    () => client.tryLock("r", typo),
    () => client.lock("r", typo),
    () => client.withLock("r", typo, never),
    () => client.lockAll([], typo),
    () => client.lockAll([{ resource: "r", tpyo: 1 } as never]),
    () => client.withLockAll(["r"], typo, never),
    () => client.adoptLock("ticket", typo),
    () => client.lead("r", never, typo),
    () => client.leader("r", typo),
    () => client.observe("r", typo).next(),
    () => client.releaseLock({}, typo),
    () => client.close(typo),
    () => claim.saveCheckpoint("", typo),
    () => claim.abandon("none", "", typo),
    () => claim.complete(undefined, typo),
    () => lock.renew(undefined, typo),
    () => lock.release(typo),
    () => group.renew(undefined, typo),
    () => group.release(typo),
    () => Locked("r", typo),
    () => startClaimlock(typo),
  ]) {
    await assert.rejects(async () => call(), refused(/^tpyo: unknown/), String(call));
  }
  await assert.rejects(client.lock("r", 5000 as never), refused(/expected an object/));
  await assert.rejects(client.idempotent(newRequest(), never, typo), refused(/storeAs/));
});

test("downstreamKey needs a tenant, and an empty one keeps its values", async () => {
  await using claim = await claimed(client, newRequest());
  assert.throws(() => claim.downstreamKey("payment"), refused(/tenant: ""/));
  await using named = new Claimlock({ endpoint: server.endpoint, tenant: "" });
  await using known = await claimed(named, newRequest({ key: "order-1001" }));
  assert.equal(known.downstreamKey("payment"), "43419f9ed987f5b9909d09ac6e4526033cb426a2956d22173958a8eed84acae1");
});

test("only the first caller receives a response's credentials", async () => {
  const names = [
    "Set-Cookie",
    "Set-Cookie2",
    "Authorization",
    "Authentication-Info",
    "Proxy-Authentication-Info",
    "X-Auth-Token",
  ];
  const headers = [...names.map((name): [string, string] => [name, "secret"]), ["x-kept", "kept"] as [string, string]];
  type Result = StoredResponse | Response | Map<number, Response>;
  const valuesOf = (result: Result) => {
    const response = result instanceof Map ? result.get(1) : result;
    return Array.from(response?.headers ?? [], ([, value]) => value).sort();
  };
  const fetched = () => new Response(null, { headers });
  const results = [() => new StoredResponse(201, "", headers), fetched, () => new Map([[1, fetched()]])];
  for (const work of results) {
    const request = newRequest();
    const first = await client.idempotent<Result>(request, work);
    assert.deepEqual(valuesOf(first.value), ["kept", ...names.map(() => "secret")]);
    assert.deepEqual(valuesOf((await client.idempotent<Result>(request, never)).value), ["kept"]);
    const { outcome } = await client.claim({ key: request.key });
    assert(outcome.case === "replay" && outcome.value.response);
    const { body, headers: stored } = outcome.value.response;
    assert.doesNotMatch(String(Buffer.concat([body, ...stored.map(({ value }) => value)])), /secret/);
  }
  // Version 0.7.0 stored the credentials.
  const type = "application/vnd.claimlock.js+json";
  const encoded = new StoredResponse(0, await stringify(fetched()).text, [["content-type", type]]);
  for (const response of [new StoredResponse(201, "", headers), encoded]) {
    const request = newRequest();
    await using claim = await claimed(client, request);
    await client.complete({ key: claim.key, claimToken: claim.token, response: storedResponseToWire(response) });
    assert.deepEqual(valuesOf((await client.idempotent<Result>(request, never)).value), ["kept"]);
  }
});

test("error messages escape control characters", async () => {
  const text = "a\n\u001b\u0085\u2028\u2029b";
  const escaped = "a\\n\\u001b\\u0085\\u2028\\u2029b";
  await using lock = await client.lock(unique("lock"), { holder: text });
  const held = await errorOf(client.lock(lock.resource, { wait: 0 }));
  assert(held instanceof LockHeld);
  assert.equal(held.holders[0]?.holder, text);
  for (const { message } of [held, new Mismatch(text, ""), new Mismatch("", text)]) {
    assert(message.includes(escaped), message);
  }
});

test("a locked cron job needs holdAtLeast at start-up", async () => {
  const start = async (...decorators: MethodDecorator[]) => {
    @Injectable()
    class Jobs {
      report(): void {}
    }
    const descriptor = Object.getOwnPropertyDescriptor(Jobs.prototype, "report");
    Object.defineProperty(Jobs.prototype, "report", Reflect.decorate(decorators, Jobs.prototype, "report", descriptor));
    @Module({ imports: [ClaimlockModule.forRoot({ client })], providers: [Jobs] })
    class App {}
    await (await NestFactory.createApplicationContext(App, { logger: false, abortOnError: false })).close();
  };
  const missing = refused(/Jobs\.report.*holdAtLeast: 30_000/);
  await assert.rejects(start(Cron("0 3 * * *"), Locked("r")), missing);
  await assert.rejects(start(Locked("r"), Cron("0 3 * * *")), missing);
  await start(Cron("0 3 * * *"), Locked("r"), Locked("s", { holdAtLeast: 30_000 }));
  await start(Locked("r"));
});
