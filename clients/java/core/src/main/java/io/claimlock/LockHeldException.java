package io.claimlock;

import io.claimlock.v1.LockHeld;
import io.claimlock.v1.LockHolder;
import java.time.Duration;
import java.util.List;

/** The lock was still held by someone else when the wait ended. */
public final class LockHeldException extends ClaimlockException {
  private final LockHeld held;
  private final String resource;

  LockHeldException(String resource, LockHeld held) {
    super("lock is held by another caller", null);
    this.held = held;
    this.resource = resource;
  }

  /** The name as it was given to {@link LockOptions#resource}. */
  public String resource() {
    return resource;
  }

  /** Up to ten holders. Empty during a minimum hold time or lock delay. */
  public List<LockHolder> holders() {
    return held.getHoldersList();
  }

  public Duration retryAfter() {
    return Durations.fromProto(held.getRetryAfter());
  }
}
