import { type Attempt, type Claim, Claimlock, LeaseLost, StoredResponse } from "@claimlock/client";
import { fixedTokens, startClaimlock, TestProxy } from "@claimlock/client/testing";

export async function use(claim: Claim): Promise<bigint> {
  await using service = await startClaimlock();
  await using client = new Claimlock({ endpoint: service.endpoint });
  const { value, replayed } = await client.idempotent(
    { key: "k", onLeaseOver: "takeOver", json: { a: 1 } },
    async () => ({ n: 1 }),
  );
  const n: number = value.n;
  const attempt: Attempt = await client.begin({ key: "k", onLeaseOver: "takeOver" });
  if (attempt.outcome === "inFlight") {
    attempt.retryAfter.toFixed();
  }
  await using lock = await client.lock("resource", { wait: 1000 });
  await claim.complete(new StoredResponse(201, "", [["x", "y"]]));
  if (lock.signal.reason instanceof LeaseLost) {
    throw lock.signal.reason;
  }
  using tokens = fixedTokens();
  // @ts-expect-error: unknown option
  await client.lock("resource", { waits: 1000 });
  return replayed ? lock.fencingToken : BigInt(n + tokens.made.length);
}
export const proxy: Promise<TestProxy> = TestProxy.start("http://127.0.0.1:7420");
