/**
 * Delivers events as a provider does, some of them more than once, and checks what was credited.
 *
 *   node webhook-receiver/demo.js
 */
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { Claimlock } from "@claimlock/client";
import { demonstrate, Program } from "../support/program.js";
import { sign } from "./signature.js";

const SECRET = "whsec_demo";

await demonstrate(async (folder) => {
  const env = { PORT: "0", DATABASE: `${folder}/accounts.db`, WEBHOOK_SECRET: SECRET };
  const service = new Program("webhook-receiver/server.js", [], env);
  const url = await service.url();

  const deliver = async (id, event, { secret = SECRET, timestamp = Math.floor(Date.now() / 1000) } = {}) => {
    const body = JSON.stringify(event);
    const headers = {
      "Content-Type": "application/json",
      "webhook-id": id,
      "webhook-timestamp": String(timestamp),
      "webhook-signature": sign(secret, id, timestamp, body),
    };
    const signal = AbortSignal.timeout(60_000);
    const response = await fetch(`${url}/webhooks/payments`, { method: "POST", headers, body, signal });
    return { status: response.status, ...(await response.json()) };
  };
  const balance = async () => (await (await fetch(`${url}/accounts/acme`)).json()).balance;
  const paid = { type: "payment.received", data: { account: "acme", amount: 100 } };

  console.log("a second delivery is answered 200, and credited no more");
  const id = `evt_${randomUUID()}`;
  assert.deepEqual(await deliver(id, paid), { status: 200, duplicate: false });
  assert.deepEqual(await deliver(id, paid), { status: 200, duplicate: true });
  assert.equal(await balance(), 100);

  console.log("the key is kept for 7 days, longer than senders retry");
  const client = Claimlock.fromEnv();
  const stored = await client
    .begin({ scope: "webhooks/payments", key: id, onLeaseOver: "takeOver" })
    .finally(() => client.close());
  assert.equal(Math.round(stored.retentionLeft / 3_600_000), 7 * 24);

  console.log("twenty deliveries at once are credited once");
  const many = `evt_${randomUUID()}`;
  const answers = await Promise.all(Array.from({ length: 20 }, () => deliver(many, paid)));
  assert.ok(answers.every(({ status }) => status === 200 || status === 409));
  assert.equal(answers.filter(({ duplicate }) => duplicate === false).length, 1);
  assert.equal(await balance(), 200);

  console.log("who does not know the secret, or kept an old delivery, is refused");
  const forged = `evt_${randomUUID()}`;
  assert.equal((await deliver(forged, paid, { secret: "guessed" })).status, 401);
  assert.equal((await deliver(forged, paid, { timestamp: Math.floor(Date.now() / 1000) - 3600 })).status, 401);
  assert.equal(await balance(), 200);

  console.log("and has not used the id up");
  assert.deepEqual(await deliver(forged, paid), { status: 200, duplicate: false });
  assert.equal(await balance(), 300);

  service.signal("SIGTERM");
  assert.equal(await service.ends(), 0);
});
