package io.claimlock;

import io.claimlock.v1.AcquireLockRequest;
import io.claimlock.v1.LockMode;
import java.time.Duration;

/** A lock and how to acquire it. Immutable: each method returns a modified copy. */
public final class LockOptions {
  final AcquireLockRequest request;
  final boolean endOnClose;

  private LockOptions(AcquireLockRequest.Builder request, boolean endOnClose) {
    this.request = request.build();
    this.endOnClose = endOnClose;
  }

  /** Starts with a lock name of 1 to 255 printable ASCII characters. */
  public static LockOptions resource(String resource) {
    return new LockOptions(AcquireLockRequest.newBuilder().setResource(resource), false);
  }

  /** How long the lock remains valid without a renewal. Default: 30 s. */
  public LockOptions lease(Duration lease) {
    return with(request.toBuilder().setLease(Durations.toProto(lease)));
  }

  /** How long to wait in the FIFO queue, at most 1 h. Default: no wait. */
  public LockOptions maxWait(Duration wait) {
    return with(request.toBuilder().setWait(Durations.toProto(wait)));
  }

  /** Shares the lock among at most this many holders, or any number if 0. */
  public LockOptions shared(int maxHolders) {
    return with(request.toBuilder().setMode(LockMode.LOCK_MODE_SHARED).setMaxHolders(maxHolders));
  }

  /** Keeps the lock unavailable for this long after it was acquired, even if released sooner. */
  public LockOptions holdAtLeast(Duration time) {
    return with(request.toBuilder().setHoldAtLeast(Durations.toProto(time)));
  }

  /** Keeps the lock unavailable for this long if its lease ends without a release. */
  public LockOptions lockDelay(Duration delay) {
    return with(request.toBuilder().setLockDelay(Durations.toProto(delay)));
  }

  /**
   * Ends the lease as soon as the connection breaks, as when this process is killed. The server may
   * notice a break first, so also set a {@link #lockDelay} or check fencing tokens.
   */
  public LockOptions endOnClose() {
    return new LockOptions(request.toBuilder(), true);
  }

  /** A name for this caller that operators and other callers see, such as the pod's. */
  public LockOptions holder(String holder) {
    return with(request.toBuilder().setHolder(holder));
  }

  /** Replaces the generated token. Two executions must never share one: both would be granted. */
  public LockOptions token(String token) {
    return with(request.toBuilder().setLockToken(token));
  }

  void checkUsableIn(String use) {
    if (request.hasWait() || request.hasHoldAtLeast() || !request.getLockToken().isEmpty()) {
      throw new IllegalArgumentException(
          "a lock in " + use + " must not set maxWait, holdAtLeast or token");
    }
  }

  private LockOptions with(AcquireLockRequest.Builder changed) {
    return new LockOptions(changed, endOnClose);
  }
}
