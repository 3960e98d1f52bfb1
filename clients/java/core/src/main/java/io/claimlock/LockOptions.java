package io.claimlock;

import io.claimlock.v1.AcquireLockRequest;
import io.claimlock.v1.LockMode;
import java.time.Duration;

/** A lock and how to acquire it. Immutable: each method returns a modified copy. */
public final class LockOptions {
  /** The name as the caller gave it. The request has the name as it is sent. */
  final String name;

  final AcquireLockRequest request;
  final boolean endOnClose;
  final boolean isFixed;

  private LockOptions(
      String name, AcquireLockRequest.Builder request, boolean endOnClose, boolean isFixed) {
    if (isFixed && endOnClose) {
      throw new IllegalArgumentException("a lock must not set both fixedLease and endOnClose");
    }
    this.name = name;
    this.request = request.build();
    this.endOnClose = endOnClose;
    this.isFixed = isFixed;
  }

  /**
   * Starts with a lock name, which is any text without control characters. A name that is longer
   * than 255 characters or not ASCII is sent as {@code utf8-sha256:} and its hex digest.
   */
  public static LockOptions resource(String resource) {
    var request = AcquireLockRequest.newBuilder().setResource(Names.ofLock(resource));
    return new LockOptions(resource, request.setMonitorWait(true), false, false);
  }

  /** How long the lock remains valid without a renewal. Default: 30 s. */
  public LockOptions lease(Duration lease) {
    return with(request.toBuilder().setLease(Durations.toProto(lease)));
  }

  /**
   * Sets a lease that only {@link DistributedLock#renew} extends, so that a hung holder loses the
   * lock. Unless it is closed, the lock outlives its handle, its client and its process.
   */
  public LockOptions fixedLease(Duration lease) {
    return new LockOptions(name, lease(lease).standby().request.toBuilder(), endOnClose, true);
  }

  /** How long to wait in the FIFO queue, at most 1 h. Default: no wait. */
  public LockOptions maxWait(Duration wait) {
    return with(request.toBuilder().setWait(Durations.toProto(wait)));
  }

  /**
   * Marks a wait that is meant to be long, so that it raises no alert for a stuck holder. A {@link
   * #fixedLease} and an election imply it.
   */
  public LockOptions standby() {
    return with(request.toBuilder().setMonitorWait(false));
  }

  /** Shares the lock among at most this many holders, or any number if 0. */
  public LockOptions shared(int maxHolders) {
    return with(request.toBuilder().setMode(LockMode.LOCK_MODE_SHARED).setMaxHolders(maxHolders));
  }

  /** Keeps the lock unavailable for this long after it was acquired, even if released sooner. */
  public LockOptions holdAtLeast(Duration time) {
    return with(request.toBuilder().setHoldAtLeast(Durations.toProto(time)));
  }

  /**
   * Keeps the lock unavailable for this long if its lease ends without a release, so that its
   * holder can stop. Default: 5 s, 10 s with {@link #endOnClose}, and none for a {@link
   * #fixedLease}. A lock quorum reduces the default to fit its limit.
   */
  public LockOptions lockDelay(Duration delay) {
    return with(request.toBuilder().setLockDelay(Durations.toProto(delay)));
  }

  /**
   * Ends the lease as soon as the connection breaks, as when this process is killed. The server may
   * notice a break first, which the {@link #lockDelay} allows for.
   */
  public LockOptions endOnClose() {
    return new LockOptions(name, request.toBuilder(), true, isFixed);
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

  /** Whether both request the same lock in the same way, under either form of its name. */
  boolean isEquivalent(LockOptions other) {
    return request.equals(other.request)
        && endOnClose == other.endOnClose
        && isFixed == other.isFixed;
  }

  private LockOptions with(AcquireLockRequest.Builder changed) {
    return new LockOptions(name, changed, endOnClose, isFixed);
  }
}
