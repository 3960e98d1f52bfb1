package io.claimlock;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import com.google.common.collect.ArrayListMultimap;
import com.google.common.collect.ListMultimap;
import com.google.common.util.concurrent.Uninterruptibles;
import io.claimlock.PoolWait.Patience;
import java.lang.System.Logger.Level;
import java.util.ArrayDeque;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.ThreadFactory;
import java.util.function.BooleanSupplier;

/** Retries late writes after {@code callOnce} has ended, for as long as Complete. */
final class LateWrites {
  private static final class Entry {
    final LateWrite write;
    final CallDatabase<?> database;
    Future<?> expiry;
    volatile Throwable failure;
    boolean isReported;

    Entry(LateWrite write, CallDatabase<?> database, Throwable failure) {
      this.write = write;
      this.database = database;
      this.failure = failure;
    }

    synchronized void report() {
      if (!isReported) {
        isReported = true;
        write.report(failure);
      }
    }
  }

  /** For resumers, which have no client. Its threads are daemons, and end when idle. */
  static final LateWrites OF_RESUMERS = withoutClient();

  final ScheduledExecutorService timer;
  final BooleanSupplier isClosing;
  private final Executor background;
  private final ListMultimap<String, Entry> byReference = ArrayListMultimap.create();

  /** Each pool's queue has one thread, so that an outage does not build a flood. */
  private final Map<Object, Queue<Entry>> queues = new HashMap<>();

  private boolean isClosed;

  LateWrites(ScheduledExecutorService timer, Executor background, BooleanSupplier isClosing) {
    this.timer = timer;
    this.background = background;
    this.isClosing = isClosing;
  }

  private static LateWrites withoutClient() {
    ThreadFactory threads = Session.daemon("claimlock-resumer");
    var timer = new ScheduledThreadPoolExecutor(1, threads);
    timer.setRemoveOnCancelPolicy(true);
    timer.setKeepAliveTime(Durations.SECOND, NANOSECONDS);
    timer.allowCoreThreadTimeOut(true);
    Executor pool = Executors.newCachedThreadPool(threads);
    return new LateWrites(timer, task -> pool.execute(Background.detach(task)), () -> false);
  }

  /** Takes over a write that has failed, or could not be tried. */
  void add(LateWrite write, CallDatabase<?> database, Throwable failure) {
    var entry = new Entry(write, database, failure);
    if (!keep(entry) || !CallDatabase.isShared(database.executor)) {
      entry.report();
    } else {
      enqueue(entry);
      // A resumer's process may exit at any time, and nothing would report the write then.
      if (this == OF_RESUMERS) {
        entry.report();
      }
    }
  }

  /** Sends what earlier uses of a step have left, so that a retry need not wait for the queue. */
  void sendNow(String reference, Sql<?> sql) {
    for (Entry entry : entries(reference)) {
      try {
        entry.write.send(sql);
        remove(entry);
      } catch (Exception e) {
        Session.LOG.log(Level.DEBUG, "a late write has failed again", e);
      }
    }
  }

  /** Reports the writes that the last tries have left. */
  void close() {
    List<Entry> left;
    synchronized (this) {
      isClosed = true;
      left = List.copyOf(byReference.values());
    }
    left.forEach(this::giveUp);
  }

  private synchronized List<Entry> entries(String reference) {
    return List.copyOf(byReference.get(reference));
  }

  private synchronized boolean keep(Entry entry) {
    if (isClosed) {
      return false;
    }
    byReference.put(entry.write.reference, entry);
    // Logging may block, which the timer must not.
    Runnable expire = () -> background.execute(() -> giveUp(entry));
    entry.expiry = timer.schedule(expire, Session.RETRY_TIME, NANOSECONDS);
    return true;
  }

  private synchronized boolean remove(Entry entry) {
    entry.expiry.cancel(false);
    return byReference.remove(entry.write.reference, entry);
  }

  private void giveUp(Entry entry) {
    if (remove(entry)) {
      entry.report();
    }
  }

  private synchronized void enqueue(Entry entry) {
    Object pool = entry.database.poolKey();
    if (!queues.containsKey(pool)) {
      queues.put(pool, new ArrayDeque<>());
      background.execute(() -> drain(pool));
    }
    queues.get(pool).add(entry);
  }

  /** Returns null, and removes the queue, if nothing is left to send. */
  private synchronized Entry dequeue(Object pool) {
    Queue<Entry> queue = queues.get(pool);
    while (!queue.isEmpty()) {
      Entry entry = queue.remove();
      if (byReference.containsEntry(entry.write.reference, entry)) {
        return entry;
      }
    }
    queues.remove(pool);
    return null;
  }

  private void drain(Object pool) {
    int failures = 0;
    for (Entry entry = dequeue(pool); entry != null; entry = dequeue(pool)) {
      boolean isLastTry = isClosing.getAsBoolean();
      try {
        send(entry.write, entry.database);
        remove(entry);
        failures = 0;
      } catch (CallDatabase.ReroutedException e) {
        // Like a single connection, it is only usable in a retry of the request.
        entry.failure = e;
        entry.report();
      } catch (Throwable e) {
        entry.failure = e;
        if (isLastTry || !Sql.isTransient(e)) {
          giveUp(entry);
        } else {
          enqueue(entry);
          pause(failures++);
        }
      }
    }
  }

  private static <X extends Exception> void send(LateWrite write, CallDatabase<X> database)
      throws X {
    database.use(Patience.UNLIMITED, write::send);
  }

  private void pause(int failures) {
    long end = Durations.now() + Durations.backoff(failures, Session.MAX_RETRY_DELAY);
    // When the client closes, the last tries are due.
    while (Durations.now() < end && !isClosing.getAsBoolean()) {
      Uninterruptibles.sleepUninterruptibly(25 * Durations.MILLISECOND, NANOSECONDS);
    }
  }
}
