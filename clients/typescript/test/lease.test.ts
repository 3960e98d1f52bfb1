import assert from "node:assert/strict";
import { syncBuiltinESMExports } from "node:module";
import { afterEach, beforeEach, describe, it, mock } from "node:test";
import { ClaimlockError, LeaseLost } from "../src/errors.js";
import { LeaseRenewer, type Renew } from "../src/lease/renewer.js";
import { now } from "../src/util/time.js";
import { fired, pause, until } from "./support.js";

const LEASE = 3000;
const TICK = 10;

/** A lease that was granted just now. */
function kept(renew: Renew, { goesOn = false, renewImmediately = true } = {}): LeaseRenewer {
  const terms = {
    label: "the lock",
    fencingToken: 1n,
    lease: LEASE,
    expiresAt: now() + LEASE,
    renewableAfterExpiry: goesOn,
    renewImmediately,
  };
  return new LeaseRenewer(terms, renew);
}

async function isLostWithin(lease: LeaseRenewer, milliseconds: number): Promise<boolean> {
  return await Promise.race([fired(lease.signal).then(() => true), pause(milliseconds).then(() => false)]);
}

describe("lease renewal", () => {
  // A virtual clock that advances on every turn of the event loop.
  let ticking: NodeJS.Immediate;
  beforeEach(() => {
    mock.timers.enable({ apis: ["setTimeout", "Date"], now: TICK });
    syncBuiltinESMExports();
    mock.method(performance, "now", () => Date.now());
    const tick = () => {
      mock.timers.tick(TICK);
      ticking = setImmediate(tick);
    };
    tick();
  });
  afterEach(() => {
    clearImmediate(ticking);
    mock.reset();
    syncBuiltinESMExports();
  });

  it("counts from the send time", async () => {
    let sent = 0;
    const lease = kept(async () => {
      if (sent !== 0) {
        return await new Promise(() => {});
      }
      sent = now();
      await pause(LEASE - 500);
      return { leaseLeft: LEASE };
    });
    assert(await isLostWithin(lease, LEASE + TICK));
    const after = now() - sent;
    assert(after >= LEASE - 1, `lost after ${after} ms`);
  });

  it("never shortens the lease", async () => {
    const granted = now();
    let renewals = 0;
    const lease = kept(async () => {
      renewals += 1;
      return renewals === 1 ? { leaseLeft: 1 } : await new Promise(() => {});
    });
    await fired(lease.signal);
    assert(now() - granted >= LEASE - 1);
  });

  it("does not extend on failure", async () => {
    const failures = [
      () => Promise.resolve(new ClaimlockError("UNAVAILABLE", "away")),
      () => Promise.reject(new Error("a bug")),
      () => new Promise<never>(() => {}),
    ];
    await Promise.all(
      failures.map(async (renew) => {
        const lost = (await fired(kept(renew).signal)) as LeaseLost;
        assert.equal(lost.reason, "NOT_RENEWED");
      }),
    );
  });

  it("resumes after expiry only if allowed", async () => {
    for (const goesOn of [true, false]) {
      const renewals: number[] = [];
      const lease = kept(
        async () => {
          renewals.push(now());
          return lease.signal.aborted ? { leaseLeft: LEASE } : new ClaimlockError("UNAVAILABLE", "away");
        },
        { goesOn, renewImmediately: false },
      );
      await fired(lease.signal);
      const before = renewals.length;
      if (goesOn) {
        await until("it is back", () => lease.loss === undefined);
      } else {
        await pause(LEASE / 2);
        assert.equal(renewals.length, before);
        assert(lease.loss instanceof LeaseLost);
      }
      lease.stop();
    }
  });

  it("ignores renewals from before a break", async () => {
    let answer: (() => void) | undefined;
    const lease = kept(
      () =>
        new Promise((resolve) => {
          answer ??= () => resolve({ leaseLeft: LEASE });
        }),
    );
    await until("it is renewed", () => answer !== undefined);
    lease.markDisconnected(500);
    answer?.();
    assert(await isLostWithin(lease, 500 + TICK));
  });

  it("reports nothing after stop", async () => {
    const lease = kept(async () => new LeaseLost("TAKEN_OVER", "gone"), { renewImmediately: false });
    lease.stop();
    lease.lose(new LeaseLost("FORCED", "gone"));
    await pause(LEASE + 500);
    assert.equal(lease.signal.aborted, false);
  });
});
