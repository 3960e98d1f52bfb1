package io.claimlock;

import static com.google.common.base.Preconditions.checkArgument;
import static io.claimlock.Durations.now;
import static io.claimlock.Sql.text;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import com.google.gson.Gson;
import com.google.gson.JsonObject;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.Collection;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/**
 * Finishes the {@link Resumable} functions that are due, on background threads. It needs version 3
 * of the schema, and no Claimlock server. Failures are logged, and never end it. The Spring Boot
 * starter starts and stops every bean of this type.
 */
public final class Resumer implements AutoCloseable {
  private record Started(String function, String id, long at) {
    @Override
    public String toString() {
      return "%s %s for %d s".formatted(function, id, (now() - at) / Durations.SECOND);
    }
  }

  private static final Gson JSON = new Gson();
  private static final long FULL_AFTER = 15 * Durations.SECOND;
  private static final long FULL_REPEAT = 60 * Durations.SECOND;

  private final SqlExecutor<?> pool;
  private final Map<String, Resumable<?, ?>> functions = new HashMap<>();
  private final long interval;

  // Guarded by this.
  private final Map<String, Started> tickets = new LinkedHashMap<>();
  private long warnAt = now();
  private int concurrency = 8;
  private Duration stopTimeout = Duration.ofSeconds(20);
  private Thread dispatcher;
  private boolean isTaking;
  private boolean hasRunEnded;

  private Resumer(SqlExecutor<?> pool, Collection<? extends Resumable<?, ?>> all) {
    checkArgument(
        CallDatabase.isShared(pool),
        "a resumer needs a pool: pass a CallPool, or an executor that implements PoolExecutor");
    this.pool = pool;
    long shortest = 5 * Durations.SECOND;
    for (Resumable<?, ?> function : all) {
      functions.put(function.name, function);
      shortest = Math.min(shortest, NANOSECONDS.convert(function.delay));
    }
    interval = shortest;
    checkArgument(
        !all.isEmpty() && functions.size() == all.size(),
        "a resumer needs at least one function, and each must have its own name");
  }

  /** Takes a {@link CallPool} or a {@link PoolExecutor}. Nothing runs until {@link #start}. */
  public static Resumer of(SqlExecutor<?> pool, Collection<? extends Resumable<?, ?>> functions) {
    return new Resumer(pool, functions);
  }

  /** The most functions that run at once. Default: 8. */
  public synchronized Resumer concurrency(int concurrency) {
    checkArgument(concurrency > 0, "concurrency must be positive, got %s", concurrency);
    this.concurrency = concurrency;
    return this;
  }

  /** How long {@link #close} waits for them. Default: 20 s. */
  public synchronized Resumer stopTimeout(Duration timeout) {
    checkArgument(!timeout.isNegative(), "stopTimeout must not be negative, got %s", timeout);
    stopTimeout = timeout;
    return this;
  }

  /** Returns at once, and does nothing if it is running. It keeps the JVM alive until closed. */
  public synchronized Resumer start() {
    if (dispatcher == null) {
      dispatcher = new Thread(this::dispatch, "claimlock-resumer");
      dispatcher.setDaemon(false);
      dispatcher.start();
    }
    return this;
  }

  /**
   * Starts no further function, and waits for the running ones, which it never interrupts. It logs
   * a warning if some have not ended in time. Close it before the pools.
   */
  @Override
  public synchronized void close() {
    if (dispatcher == null) {
      return;
    }
    dispatcher = null;
    notifyAll();
    long start = now();
    long limit = NANOSECONDS.convert(stopTimeout);
    try {
      while ((isTaking || !tickets.isEmpty()) && now() - start < limit) {
        NANOSECONDS.timedWait(this, limit - (now() - start));
      }
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
    }
    if (!tickets.isEmpty()) {
      Session.LOG.log(
          Level.WARNING,
          "the resumer has stopped waiting for %d functions, which stay unfinished"
              .formatted(tickets.size()));
    }
  }

  private void dispatch() {
    long nextPoll;
    do {
      // After a slow poll, the next one starts at once.
      nextPoll = now() + interval;
      try {
        boolean hasStarted = true;
        while (hasStarted) {
          hasStarted = startNext();
        }
      } catch (Throwable e) {
        String message = "the resumer cannot start the functions that are due, and will try again";
        Session.LOG.log(Level.ERROR, message, e);
      }
      warnIfFull();
    } while (pause(nextPoll));
  }

  private void warnIfFull() {
    List<Started> runs;
    synchronized (this) {
      if (tickets.size() < concurrency || now() < warnAt) {
        return;
      }
      warnAt = now() + FULL_REPEAT;
      runs = List.copyOf(tickets.values());
    }
    Session.LOG.log(
        Level.WARNING,
        ("the resumer is full, and starts no other function: all %d places have runs that may be"
                + " waiting for a lock, a provider or a dead database connection: %s")
            .formatted(runs.size(), runs));
  }

  /** Waits for the next poll or the end of a run. Returns false once the resumer is closed. */
  private synchronized boolean pause(long end) {
    try {
      while (isDispatcher() && !hasRunEnded && now() < end) {
        NANOSECONDS.timedWait(this, end - now());
      }
    } catch (InterruptedException e) {
      Session.LOG.log(Level.DEBUG, "only close stops a resumer", e);
    }
    hasRunEnded = false;
    return isDispatcher();
  }

  private synchronized boolean isDispatcher() {
    return Thread.currentThread().equals(dispatcher);
  }

  private boolean startNext() throws Exception {
    String running;
    synchronized (this) {
      if (!isDispatcher() || isTaking || tickets.size() >= concurrency) {
        return false;
      }
      running = JSON.toJson(tickets.keySet());
      isTaking = true;
    }
    JsonObject taken = new JsonObject();
    try {
      taken = database().call("claimlock_take_any", JSON.toJson(functions.keySet()), running);
    } finally {
      endTake(taken);
    }
    return taken.has("ticket");
  }

  private synchronized void endTake(JsonObject taken) {
    isTaking = false;
    notifyAll();
    if (taken.has("ticket")) {
      Session.daemon("claimlock-resumer-run").newThread(() -> run(taken)).start();
      JsonObject step = taken.getAsJsonObject("step");
      var started = new Started(text(step, "function"), text(step, "id"), now());
      tickets.put(text(taken, "ticket"), started);
      warnAt = Math.max(warnAt, now() + FULL_AFTER);
    }
  }

  private void run(JsonObject taken) {
    String ticket = text(taken, "ticket");
    JsonObject step = taken.getAsJsonObject("step");
    try {
      CallDatabase<?> database = database();
      if (!functions.get(text(step, "function")).resumeTaken(database, taken)) {
        // The function may have left the flag set, and pools refuse an interrupted thread.
        Thread.interrupted();
        database.call("claimlock_postpone", ticket);
      }
    } catch (Exception e) {
      String message = "the resumer could not report the failure of function " + text(step, "id");
      Session.LOG.log(Level.WARNING, message, e);
    } finally {
      endRun(ticket);
    }
  }

  private synchronized void endRun(String ticket) {
    tickets.remove(ticket);
    hasRunEnded = true;
    notifyAll();
  }

  private CallDatabase<?> database() {
    return new CallDatabase<>(LateWrites.OF_RESUMERS.timer, pool, true);
  }
}
