package io.claimlock;

import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.locks.LockSupport;

/**
 * The adaptive concurrency limit and the retry budget for new work. See
 * docs/operations/memory-and-overload.md.
 */
final class Limiter {
  /** Calls beyond a connection's streams queue in the client, where no server can reject them. */
  private static final int MAX_STREAMS = 1000;

  private static final int MIN_LIMIT = 8;
  private static final int MAX_RETRIES = 50;
  private static final long FAST = 250 * Durations.MILLISECOND;
  private static final long SLOW = 500 * Durations.MILLISECOND;
  private static final long ACTIVE_FOR = 3 * Durations.SECOND;

  /** How often the first waiter checks whether its call has ended. */
  private static final long POLL = 50 * Durations.MILLISECOND;

  private final Queue<Thread> waiters = new ConcurrentLinkedQueue<>();
  private int inFlight;
  private double limit;
  private double retries;
  private boolean wasShed;
  private long activeUntil;
  private long loweredAt;
  private long lastSuccess = -Durations.SECOND;
  private long steadySince;

  /** Returns false to shed the attempt. Otherwise, the caller must call {@link #finish}. */
  synchronized boolean start(long now, boolean isFirst) {
    return takeSlot(isFirst && now < activeUntil);
  }

  private synchronized boolean takeSlot(boolean isLimited) {
    if (isLimited && inFlight >= limit) {
      wasShed = true;
      return false;
    }
    inFlight++;
    return true;
  }

  /** Like {@link #start} for a first attempt, but waits in FIFO order. */
  boolean await(long callDeadline, Runnable throwIfCancelled) {
    if (waiters.isEmpty() && start(Durations.now(), true)) {
      return true;
    }
    // Without a margin, a long queue would give every slot to a call that is about to time out.
    long deadline = callDeadline - Math.min(SLOW, (callDeadline - Durations.now()) / 10);
    Thread self = Thread.currentThread();
    waiters.add(self);
    try {
      for (long now = Durations.now(); now < deadline; now = Durations.now()) {
        throwIfCancelled.run();
        boolean isNext = waiters.peek() == self;
        if (isNext && takeSlot(true)) {
          return true;
        }
        LockSupport.parkNanos(Math.min(deadline - now, isNext ? POLL : Durations.SECOND));
      }
      return false;
    } finally {
      waiters.remove(self);
      LockSupport.unpark(waiters.peek());
    }
  }

  synchronized void finish(long now, long sent, boolean isResponse, boolean isOverloaded) {
    if (isResponse) {
      // A pause of the server is an outage, not a queue.
      steadySince = now - lastSuccess > SLOW ? now : steadySince;
      lastSuccess = now;
      isOverloaded = inFlight > MAX_STREAMS && now - Math.max(sent, steadySince) > SLOW;
      if (isLimited(now)) {
        retries = Math.min(MAX_RETRIES, retries + 0.1);
        limit += now - sent < FAST ? 0.1 : 1 / limit;
        activeUntil = wasShed ? now + ACTIVE_FOR : activeUntil;
        wasShed = false;
      }
    }
    if (isOverloaded) {
      if (!isLimited(now)) {
        limit = MAX_STREAMS;
        retries = MAX_RETRIES;
        loweredAt = 0;
      }
      lower(now, sent);
      activeUntil = now + ACTIVE_FOR;
    }
    inFlight--;
    LockSupport.unpark(waiters.peek());
  }

  /**
   * Precedes {@link #finish}. A call that queued here may time out before the server would reject
   * it. That could also be an outage, so it does not prolong the overload.
   */
  synchronized void onTimeout(long now, long sent) {
    if (isLimited(now) && now - sent > FAST) {
      lower(now, sent);
    }
  }

  private void lower(long now, long sent) {
    if (sent >= loweredAt) { // Once per round trip.
      limit = Math.max(MIN_LIMIT, Math.min(limit, inFlight) / 2);
      loweredAt = now;
    }
  }

  /** The limit lasts as long as the queue, which would otherwise be sent all at once. */
  private boolean isLimited(long now) {
    return now < activeUntil || !waiters.isEmpty();
  }

  synchronized boolean isActive(long now) {
    return now < activeUntil;
  }

  synchronized boolean mayRetry() {
    boolean mayRetry = retries >= 1;
    retries -= mayRetry ? 1 : 0;
    return mayRetry;
  }
}
