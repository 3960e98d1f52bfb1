package io.claimlock;

import io.claimlock.v1.StoredResponse;
import java.time.Duration;
import java.util.Optional;

/** The outcome of claiming a key. Do the work only if it is a {@link Claim}. */
public sealed interface ClaimResult
    permits Claim,
        ClaimResult.Replay,
        ClaimResult.InFlight,
        ClaimResult.Mismatch,
        ClaimResult.Uncertain {

  /** The work is done. The response is empty if none was stored, or if it has expired. */
  record Replay(Optional<StoredResponse> response) implements ClaimResult {}

  /** Another caller holds the claim. */
  record InFlight(Duration retryAfter, Duration leaseLeft) implements ClaimResult {}

  /** The key was first used for a different request, with this operation, if it is known. */
  record Mismatch(String operation) implements ClaimResult {}

  /** An earlier attempt may have done the work. An operator must resolve the claim. */
  record Uncertain(long attempt) implements ClaimResult {}
}
