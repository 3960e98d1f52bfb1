package io.claimlock;

import static io.claimlock.Durations.now;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import io.claimlock.v1.Lost;
import io.grpc.Context;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Future;
import java.util.function.BooleanSupplier;
import java.util.function.Function;

/** Tracks how long a lease is certain to be valid, and reports its loss. A loss is permanent. */
final class LeaseClock {
  static final long NEVER = Long.MAX_VALUE;

  final LossSpan span = new LossSpan();
  volatile BooleanSupplier isExpiryPlanned = () -> false;

  private final Session session;
  private long expiresAt;
  private long limit = NEVER;
  private boolean isStopped;
  private boolean hasExpired;
  private LeaseLostException loss;
  private CompletableFuture<LeaseLostException> whenLost;
  private Future<?> timer;

  LeaseClock(Session session, long sentAt, long leaseLeft) {
    this.session = session;
    expiresAt = expiry(sentAt, leaseLeft);
  }

  /** Counts from the request, not the response, and allows 5% for timer lag and clock drift. */
  private static long expiry(long sentAt, long leaseLeft) {
    return sentAt + leaseLeft - leaseLeft / 20;
  }

  synchronized long validUntil() {
    return Math.min(expiresAt, limit);
  }

  /** The loss, or null. Reads the clock, because a paused process also has late timers. */
  synchronized LeaseLostException loss() {
    if (now() >= validUntil() && loss == null && !isStopped) {
      var reason = LeaseLostException.Reason.NOT_RENEWED;
      lose(new LeaseLostException(reason, "no renewal succeeded in time"));
      hasExpired = true;
      if (!isExpiryPlanned.getAsBoolean()) {
        recordExpiry();
      }
    }
    return loss;
  }

  /** Even a planned expiry is a loss if the holder uses the lease afterwards. */
  synchronized void recordExpiry() {
    if (hasExpired) {
      span.record("unconfirmed");
    }
  }

  /** Whether the lease is neither lost nor ended by its holder. */
  synchronized boolean isHeld() {
    return loss() == null && !isStopped;
  }

  synchronized void extend(long sentAt, long leaseLeft) {
    if (loss() == null) {
      expiresAt = Math.max(expiresAt, expiry(sentAt, leaseLeft));
    }
  }

  /** Sets a time at which the lease may end regardless of its expiry, or {@link #NEVER}. */
  synchronized void limitTo(long time) {
    if (loss() == null) {
      limit = time;
      watch();
    }
  }

  synchronized void lose(LeaseLostException cause) {
    if (loss == null && !isStopped) {
      loss = cause;
      watch();
    }
  }

  /** Handles a loss that the server reports, unless the holder has finished. */
  synchronized void lose(Lost lost) {
    if (loss == null && !isStopped) {
      lose(LeaseLostException.from(lost));
      switch (lost.getReason()) {
        // A renewal can report the holder's own call before that call returns.
        case LOSS_REASON_COMPLETED, LOSS_REASON_RELEASED -> {}
        default -> span.record(lost);
      }
    }
  }

  /** Stops the clock, because the holder has finished. */
  synchronized void stop() {
    loss();
    isStopped = true;
    watch();
  }

  /** Signals the end of a term to threads that its work started, even if the clock is stopped. */
  synchronized void endTerm() {
    loss = loss() == null ? session.termEnded : loss;
    watch();
  }

  CompletionStage<LeaseLostException> whenLost() {
    return listen().minimalCompletionStage();
  }

  /** Runs a call with a context that a loss cancels. */
  <T> T cancelOnLoss(Function<Context, T> call) {
    var context = Context.current().fork().withCancellation();
    var returned = new CompletableFuture<Void>();
    // anyOf removes its listener afterwards, so a long-lived lease does not keep one for each call.
    var _ = CompletableFuture.anyOf(listen(), returned).thenRun(context::close);
    try {
      return call.apply(context);
    } finally {
      returned.complete(null);
    }
  }

  private synchronized CompletableFuture<LeaseLostException> listen() {
    if (whenLost == null) {
      whenLost = new CompletableFuture<>();
      watch();
    }
    return whenLost;
  }

  /** Notifies or sets a timer, but only if someone listens. */
  private synchronized void watch() {
    if (whenLost == null) {
      return;
    }
    if (timer != null) {
      timer.cancel(false);
    }
    LeaseLostException cause = loss();
    if (cause != null) {
      var listeners = whenLost;
      session.listeners.execute(Background.detach(() -> listeners.complete(cause)));
    } else if (!isStopped) {
      timer = session.expiryTimer.schedule(this::watch, validUntil() - now(), NANOSECONDS);
    }
  }
}
