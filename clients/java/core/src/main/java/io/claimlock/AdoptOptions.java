package io.claimlock;

import java.time.Duration;
import java.util.Objects;

/** How to adopt a lock. Immutable: each method returns a modified copy. */
public final class AdoptOptions {
  final String holder;

  /** Null for the ticket's. */
  final com.google.protobuf.Duration lease;

  final boolean renews;

  private AdoptOptions(String holder, com.google.protobuf.Duration lease, boolean renews) {
    this.holder = Objects.requireNonNull(holder);
    this.lease = lease;
    this.renews = renews;
  }

  /** The ticket's lease, which stays {@linkplain LockOptions#fixedLease fixed}. */
  public static AdoptOptions defaults() {
    return new AdoptOptions("", null, false);
  }

  /** See {@link LockOptions#holder}. */
  public AdoptOptions holder(String holder) {
    return new AdoptOptions(holder, lease, renews);
  }

  /** How long the lock remains valid without a renewal. Default: the ticket's lease. */
  public AdoptOptions lease(Duration lease) {
    return new AdoptOptions(holder, Durations.toProto(lease), renews);
  }

  /** Renews the lock in the background until it is closed. */
  public AdoptOptions renew() {
    return new AdoptOptions(holder, lease, true);
  }
}
