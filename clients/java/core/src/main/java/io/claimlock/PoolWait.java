package io.claimlock;

import static io.claimlock.Durations.MILLISECOND;
import static io.claimlock.Durations.SECOND;
import static io.claimlock.Durations.now;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import com.google.common.collect.MapMaker;
import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLTransientConnectionException;
import java.util.Map;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.atomic.AtomicInteger;
import javax.sql.DataSource;

/**
 * Borrows one connection, and tells a starved pool from a busy one.
 *
 * <p>The caller's own thread waits, because routing and transaction-aware data sources depend on
 * it. A timer interrupts a wait that must end before the pool's own time limit.
 */
final class PoolWait {
  /** How long to wait. A failure to connect and an interrupt always end the wait. */
  enum Patience {
    BRIEF,
    UNTIL_STARVED,
    UNLIMITED
  }

  /** What all waits have seen of one pool. */
  private static final class Activity {
    final AtomicInteger waits = new AtomicInteger();
    volatile long movedAt;
  }

  private static final long BRIEF_TIME = 200 * MILLISECOND;
  private static final long DEFAULT_STARVATION_TIMEOUT = 10 * SECOND;
  private static final long MAX_PRESUMED_PROGRESS = 60 * SECOND;
  private static final long CHECK_INTERVAL = 25 * MILLISECOND;
  private static final Map<DataSource, Activity> ACTIVITY = new MapMaker().weakKeys().makeMap();

  private final CallPool pool;
  private final Patience patience;
  private final PoolProbe probe;
  private final Activity activity;
  private final Thread thread = Thread.currentThread();
  private final long startedAt = now();

  /** Zero if only the pool's own limit applies. */
  private final long timeout;

  // Shared with the timer, and guarded by this.
  private long seemedToMoveAt = startedAt;
  private long presumedMovingAt = startedAt;
  private int lastOtherWaits;
  private boolean isWaiting = true;
  private boolean hasExpired;

  PoolWait(CallPool pool, Patience patience) {
    this.pool = pool;
    this.patience = patience;
    probe = PoolProbe.of(pool.dataSource);
    activity = ACTIVITY.computeIfAbsent(probe.pool, _ -> new Activity());
    timeout =
        switch (patience) {
          case BRIEF -> BRIEF_TIME;
          case UNLIMITED -> 0;
          case UNTIL_STARVED -> starvationTimeout();
        };
  }

  Connection borrow(ScheduledExecutorService timer) throws SQLException {
    Future<?> checks =
        timer.scheduleWithFixedDelay(this::check, CHECK_INTERVAL, CHECK_INTERVAL, NANOSECONDS);
    activity.waits.incrementAndGet();
    try {
      Connection connection = waitWhileBusy();
      activity.movedAt = now();
      return connection;
    } finally {
      activity.waits.decrementAndGet();
      checks.cancel(false);
      stopChecking();
    }
  }

  /** Does not throw, because the statements have succeeded or have an error of their own. */
  void release(Connection connection) {
    activity.movedAt = now();
    try {
      connection.close();
    } catch (SQLException | RuntimeException e) {
      Session.LOG.log(Level.WARNING, "cannot return a connection to its pool", e);
    }
  }

  private long starvationTimeout() {
    if (pool.starvationTimeout != null) {
      return NANOSECONDS.convert(pool.starvationTimeout);
    }
    return probe.hasTimeLimit() ? 0 : DEFAULT_STARVATION_TIMEOUT;
  }

  private Connection waitWhileBusy() throws SQLException {
    while (true) {
      long triedAt = now();
      try {
        return pool.open();
      } catch (SQLException | RuntimeException e) {
        if (patience == Patience.BRIEF) {
          throw e;
        }
        if (hasExpired() && (Sql.state(e).isEmpty() || Sql.hasInterrupt(e))) {
          // Without the cause, so that nobody takes the timer's interrupt for a cancellation.
          throw new SQLTransientConnectionException(starvationMessage());
        }
        boolean hasMoved = activity.movedAt > triedAt;
        if (!(e instanceof SQLException error)
            || Sql.isCancellation(e)
            || !probe.isBusy(error, now() - triedAt, hasMoved)) {
          throw e;
        }
        if (patience == Patience.UNTIL_STARVED
            && !hasMoved
            && !wasPresumedMovingSince(triedAt)
            && idleSince(startedAt) >= timeout) {
          throw withMessage(error, starvationMessage());
        }
      }
    }
  }

  private long idleSince(long time) {
    return now() - Math.max(time, activity.movedAt);
  }

  private int otherWaits() {
    return Math.max(0, probe.waitingThreads() - activity.waits.get());
  }

  /**
   * Under steady load, a moving queue keeps its length, and so looks like a stuck one. It gets more
   * time if the waiting calls are too few to be holding all the connections themselves.
   */
  private boolean isPresumedMoving() {
    return otherWaits() > 0
        && activity.waits.get() < probe.maxSize()
        && idleSince(startedAt) < MAX_PRESUMED_PROGRESS;
  }

  /** A try that ends at the head of the queue no longer sees the threads that were ahead of it. */
  private synchronized boolean wasPresumedMovingSince(long time) {
    return isPresumedMoving()
        || (presumedMovingAt > time && activity.waits.get() < probe.maxSize());
  }

  private synchronized void check() {
    if (isPresumedMoving()) {
      presumedMovingAt = now();
    }
    if (!isWaiting || hasExpired || timeout == 0) {
      return;
    }
    // The application's own use of the pool shows only as a shorter queue. A thread that gives up
    // also shortens it, so that alone never extends a wait beyond the pool's own limit.
    int others = otherWaits();
    if (others < lastOtherWaits || !probe.isFull() || isPresumedMoving()) {
      seemedToMoveAt = now();
    }
    lastOtherWaits = others;
    long waited = patience == Patience.BRIEF ? now() - startedAt : idleSince(seemedToMoveAt);
    if (waited >= timeout && !thread.isInterrupted()) {
      hasExpired = true;
      thread.interrupt();
    }
  }

  private synchronized boolean hasExpired() {
    return hasExpired;
  }

  private synchronized void stopChecking() {
    isWaiting = false;
    if (hasExpired) {
      Thread.interrupted();
    }
  }

  private String starvationMessage() {
    return ("pool starvation: the pool made no progress for %d ms, so nothing more was sent. Requests"
            + " may each hold a connection while waiting for another, as in a transaction or"
            + " with open-in-view. Give callOnce a separate pool; in Spring Boot, set"
            + " claimlock.call-pool-size and pass it the CallPool bean")
        .formatted(idleSince(startedAt) / MILLISECOND);
  }

  /** Keeps the type of the pool's own timeout error, which applications catch. */
  private static SQLException withMessage(SQLException error, String message) {
    try {
      SQLException sameType = error.getClass().getConstructor(String.class).newInstance(message);
      sameType.initCause(error);
      return sameType;
    } catch (ReflectiveOperationException | IllegalStateException e) {
      error.addSuppressed(new SQLTransientConnectionException(message));
      return error;
    }
  }
}
