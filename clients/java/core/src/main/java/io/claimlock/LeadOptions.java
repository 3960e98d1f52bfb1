package io.claimlock;

import io.claimlock.v1.LockMode;
import java.time.Duration;
import java.util.Objects;
import java.util.function.Consumer;

/** How to campaign in an election. Immutable: each method returns a modified copy. */
public final class LeadOptions {
  final LockOptions lock;
  final long grace;
  final Consumer<Throwable> onError;

  private LeadOptions(LockOptions lock, long grace, Consumer<Throwable> onError) {
    this.lock = lock;
    this.grace = grace;
    this.onError = Objects.requireNonNull(onError);
  }

  /** Uses the lock's name, holder, lease (default: 15 s), lock delay and end-on-close setting. */
  public static LeadOptions of(LockOptions lock) {
    lock.checkUsableIn("an election");
    if (lock.request.getMode() == LockMode.LOCK_MODE_SHARED) {
      throw new IllegalArgumentException("an election needs an exclusive lock");
    }
    if (lock.isFixed) {
      throw new IllegalArgumentException("a lock in an election must not set fixedLease");
    }
    var leased = lock.request.hasLease() ? lock : lock.lease(Duration.ofSeconds(15));
    return new LeadOptions(leased.standby(), 30 * Durations.SECOND, Election::warn);
  }

  /** How long to keep renewing for cancelled work that has not returned. Default: 30 s. */
  public LeadOptions grace(Duration time) {
    return new LeadOptions(lock, Durations.nanos(Durations.toProto(time)), onError);
  }

  /** Receives each error that is retried; throwing ends the campaign. Default: logs a warning. */
  public LeadOptions onError(Consumer<Throwable> callback) {
    return new LeadOptions(lock, grace, callback);
  }
}
