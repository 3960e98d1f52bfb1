import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { Code, ConnectError } from "@connectrpc/connect";
import { ClaimlockError } from "../src/errors.js";
import { ErrorInfoSchema } from "../src/gen/google/rpc/error_details_pb.js";
import { mayEndLeases } from "../src/lease/keep-alive.js";
import { NotConnected, toClaimlockError } from "../src/transport/failure.js";
import { Backoff, RetryBudget } from "../src/transport/rpc-client.js";
import { DeadlineTimer, fromWire, now, sleep, toWire } from "../src/util/time.js";
import { errorOf, stall, until } from "./support.js";

describe("retry backoff", () => {
  const unreachable = new ClaimlockError("UNAVAILABLE", "connection refused");

  it("grows within its bounds", () => {
    const pauses = new Backoff();
    for (let repeat = 0; repeat < 40; repeat += 1) {
      const pause = pauses.next(500, Number.POSITIVE_INFINITY, 2000);
      const longest = Math.min(50 * 2 ** Math.min(repeat, 10), 2000);
      assert(pause !== undefined && pause >= 500 && pause <= 500 + longest, `${repeat}: ${pause}`);
    }
  });

  it("stops at the deadline", () => {
    const pauses = new Backoff();
    let left = 10_000;
    for (let pause = pauses.next(undefined, left, 2000); pause !== undefined;) {
      assert(pause <= left / 2);
      left -= pause + 0.5;
      pause = pauses.next(undefined, left, 2000);
    }
    assert(left < 20, `${left} is left`);
    assert.equal(pauses.next(5000, 5000, 2000), undefined);
  });

  /** How long an unavailable server is retried if each attempt takes `lasting` ms. */
  const triedFor = (waits: number, lasting: number, failure = unreachable) => {
    const tries = new RetryBudget(10_000, waits + 10_000, waits > 0, 0);
    for (let at = 0; ;) {
      const tried = at;
      at += lasting;
      const pause = tries.pause(tried, at, failure);
      if (pause === undefined) {
        return at;
      }
      at += pause;
    }
  };

  it("ignores wait if unreachable", () => {
    for (const waits of [0, 3_600_000]) {
      for (const lasting of [1, 1000, 4600]) {
        const tried = triedFor(waits, lasting);
        assert(tried >= 10_000 - lasting - 20 && tried <= 10_000 + lasting, `${tried} of tries that lasted ${lasting}`);
      }
    }
  });

  it("honours wait if reachable", () => {
    assert.equal(triedFor(0, 60_000), 60_000);
    assert(triedFor(600_000, 60_000) > 600_000);
    for (const retryAfter of [undefined, 100, 15_000]) {
      const outage = new ClaimlockError("UNAVAILABLE", "no store", { reason: "STORE_UNAVAILABLE", retryAfter });
      assert(triedFor(600_000, 1, outage) > 590_000);
      assert(triedFor(0, 1, outage) <= 10_000);
    }
  });

  it("treats a slow connect as an outage", () => {
    const slow = new ClaimlockError("UNAVAILABLE", "no route", { cause: new NotConnected("timed out") });
    assert(triedFor(600_000, 7000, slow) < 15_000);
  });

  it("keeps a waiter's queue position", () => {
    const tries = new RetryBudget(1e9, 1e9, true, 0);
    for (let repeat = 0; repeat < 40; repeat += 1) {
      const pause = tries.pause(0, 0, new ClaimlockError("UNAVAILABLE", "busy", { retryAfter: 100 }));
      assert(pause !== undefined && pause <= 600, `${pause}`);
    }
  });
});

describe("failures", () => {
  it("nothingHappened needs a quota reason", () => {
    const details = [{ desc: ErrorInfoSchema, value: { reason: "QUOTA_EXCEEDED", domain: "claimlock" } }];
    const heard = { "grpc-status": "8" };
    const told = [
      new ConnectError("over it", Code.ResourceExhausted, heard, details),
      new ConnectError("too many calls", Code.ResourceExhausted, heard),
    ].map((error) => toClaimlockError(error, "http://host:1"));
    assert.deepEqual(
      told.map(({ kind, nothingHappened }) => [kind, nothingHappened]),
      [
        ["QUOTA", true],
        ["QUOTA", false],
      ],
    );
  });

  it("a data loss gets no advice about quotas", () => {
    const details = [{ desc: ErrorInfoSchema, value: { reason: "DATA_LOSS_UNACKNOWLEDGED", domain: "claimlock" } }];
    const refusal = new ConnectError("data loss", Code.ResourceExhausted, { "grpc-status": "8" }, details);
    const { kind, message } = toClaimlockError(refusal, "http://host:1");
    assert.deepEqual([kind, message], ["QUOTA", "data loss"]);
  });

  it("stream auth errors keep leases", () => {
    const broken = new ClaimlockError("UNAVAILABLE", "it broke");
    const refused = new ClaimlockError("UNAUTHENTICATED", "who are you", { reason: "CREDENTIAL_INVALID" });
    for (const state of ["opening", "opened", "active"] as const) {
      assert(mayEndLeases({ by: "failed", failure: broken }, state));
      assert(!mayEndLeases({ by: "failed", failure: refused }, state));
    }
    const neverSent = new ClaimlockError("UNAVAILABLE", "connection refused", { nothingHappened: true });
    assert(!mayEndLeases({ by: "failed", failure: neverSent }, "opening"));
  });
});

describe("time", () => {
  it("round-trips durations", () => {
    for (const milliseconds of [0, 1, 1500, 86_400_000, 0.5, 1999.999]) {
      assert(Math.abs(fromWire(toWire(milliseconds, "lease")) - milliseconds) < 1e-6);
    }
    assert.equal(fromWire(undefined), 0);
    assert.equal(fromWire({ $typeName: "google.protobuf.Duration", seconds: -1n, nanos: 0 }), 0);
  });

  it("timers never fire early", async () => {
    const since = now();
    await sleep(50.4);
    assert(now() - since >= 50.4);
    let rang = false;
    const alarm = new DeadlineTimer({ keepsAlive: false }, () => {
      rang = true;
    });
    alarm.set(now() + 2 ** 40);
    await sleep(50);
    alarm.clear();
    assert.equal(rang, false);
  });

  it("allows a grace period after a stall", async () => {
    const rang: string[] = [];
    const strict = new DeadlineTimer({ keepsAlive: true }, () => rang.push("strict"));
    const patient = new DeadlineTimer({ keepsAlive: true, graceAfterStall: true }, () => rang.push("patient"));
    // Simulates a response that arrives during the stall and is read after it.
    setTimeout(() => setImmediate(() => rang.push("what came meanwhile")), 30);
    patient.set(now() + 20);
    strict.set(now() + 20);
    stall(600);
    await until("both rang", () => rang.includes("patient"));
    assert.deepEqual(rang, ["strict", "what came meanwhile", "patient"]);
  });

  it("sleep is cancellable", async () => {
    const giveUp = new AbortController();
    const waiting = errorOf(sleep(60_000, giveUp.signal));
    giveUp.abort();
    assert.equal((await waiting).name, "AbortError");
  });
});
