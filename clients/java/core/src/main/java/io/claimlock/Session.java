package io.claimlock;

import static io.claimlock.Durations.nanos;
import static io.claimlock.Durations.now;
import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import com.google.common.util.concurrent.Uninterruptibles;
import com.google.protobuf.Duration;
import com.google.protobuf.Message;
import java.lang.System.Logger.Level;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Function;
import java.util.function.Supplier;

/** What a client shares with its claims and locks: the connection and the background threads. */
final class Session {
  static final System.Logger LOG = System.getLogger("io.claimlock");

  /** The first response that granted a lease, or the one that refused it, and the lease's clock. */
  record Grant<R>(R response, LeaseClock clock) {}

  /** How long an interrupted thread waits for a release, and a closing client for running work. */
  private static final long GRACE = 2 * Durations.SECOND;

  /** How long Complete and late writes are retried in the background, and the longest backoff. */
  static final long RETRY_TIME = 600 * Durations.SECOND;

  static final long MAX_RETRY_DELAY = 5 * Durations.SECOND;

  /** The loss that every lease reports once the client is closing. */
  final LeaseLostException closing =
      new LeaseLostException(LeaseLostException.Reason.RELEASED, "the client was closed");

  final LeaseLostException termEnded =
      new LeaseLostException(LeaseLostException.Reason.RELEASED, "the term has ended");

  final String tenant;
  final boolean hasTenant;
  final Rpc rpc;
  final KeepAlive keepAlive;
  final Set<Lease> leases = ConcurrentHashMap.newKeySet();
  final LateWrites lateWrites;

  /** Not the renewal thread, so that a stalled renewal cannot delay the report of a loss. */
  final ScheduledExecutorService expiryTimer;

  /** Runs the application's callbacks, also after {@link #close}. Its threads end when idle. */
  final Executor listeners = Executors.newCachedThreadPool(daemon("claimlock-listener"));

  private final ExecutorService background =
      Executors.newCachedThreadPool(daemon("claimlock-background"));
  private final AtomicInteger endsInFlight = new AtomicInteger();
  private volatile boolean isClosing;

  Session(Settings settings) {
    settings.validate();
    hasTenant = settings.tenant != null;
    tenant = hasTenant ? settings.tenant : "";
    rpc = new Rpc(settings);
    expiryTimer = rpc.timer;
    lateWrites = new LateWrites(expiryTimer, this::inBackground, this::isClosing);
    keepAlive = new KeepAlive(rpc);
  }

  /**
   * Requests a lease, and rolls it back in the background if the outcome is unknown.
   *
   * @param wait null for a transfer, which neither waits nor counts as new work
   * @param leaseLeft returns null if a response is not a grant, and throws if it is unknown
   */
  <Q extends Message, R> Grant<R> request(
      Rpc.Call<Q, R> call, Duration wait, Function<R, Duration> leaseLeft, Runnable rollback) {
    if (isClosing) {
      throw Rpc.closed();
    }
    try {
      R response = wait == null ? call.send(0, false) : call.send(nanos(wait), nanos(wait) == 0);
      Duration left = leaseLeft.apply(response);
      if (left != null && now() - call.sentAt > nanos(left) / 3) {
        // After a long wait or a slow response, it is not known when the lease began. A repeated
        // request returns what is left of it.
        R repeated = call.send(0, false);
        left = leaseLeft.apply(repeated);
        response = left == null ? repeated : response;
      }
      return new Grant<>(
          response, left == null ? null : new LeaseClock(this, call.sentAt, nanos(left)));
    } catch (CallException e) {
      if (call.mayHaveEffect) {
        inBackground(rollback);
      }
      throw e;
    }
  }

  /** Starts a lease, or rolls it back if the client was closed in the meantime. */
  <L extends Lease> L hold(L lease, Runnable rollback) {
    leases.add(lease);
    if (isClosing) {
      lease.finish();
      quietly(rollback);
      throw Rpc.closed();
    }
    lease.start();
    return lease;
  }

  /**
   * Runs a call that ends a lease. After an interrupt, repeats it in the background and waits
   * briefly, because the process may be about to exit.
   */
  <T> T end(Supplier<T> call) {
    endsInFlight.incrementAndGet();
    try {
      return call.get();
    } catch (CallException e) {
      if (e.kind() != CallException.Kind.CANCELLED) {
        throw e;
      }
      try {
        return Uninterruptibles.getUninterruptibly(
            background.submit(call::get), GRACE, NANOSECONDS);
      } catch (ExecutionException | TimeoutException | RejectedExecutionException failure) {
        throw failure.getCause() instanceof ClaimlockException cause ? cause : e;
      }
    } finally {
      endsInFlight.decrementAndGet();
    }
  }

  /** Runs a task that {@link #close} waits for. */
  void inBackground(Runnable task) {
    try {
      background.execute(Background.detach(() -> quietly(task)));
    } catch (RejectedExecutionException e) {
      // The client is closing. The lease will expire.
    }
  }

  /** Runs a release or abandon whose failure only means that the lease expires instead. */
  void quietly(Runnable task) {
    try {
      task.run();
    } catch (LeaseLostException e) {
      // There is nothing left to end.
    } catch (CallException e) {
      if (e.kind() == CallException.Kind.CANCELLED) {
        inBackground(task);
      } else {
        LOG.log(Level.WARNING, "cannot end a lease, which will expire: {0}", e.getMessage());
      }
    }
  }

  /** Sleeps, but throws if the thread is interrupted or the client is closed. */
  void pause(long nanos) {
    for (long end = now() + nanos; now() < end && !isClosing; ) {
      Rpc.sleep(Math.min(end - now(), Durations.SECOND / 10));
    }
    if (isClosing) {
      throw Rpc.closed();
    }
  }

  boolean isClosing() {
    return isClosing;
  }

  synchronized void close() {
    if (isClosing) {
      return;
    }
    isClosing = true;
    long deadline = now() + rpc.callTimeout;
    long graceEnd = now() + Math.min(GRACE, rpc.callTimeout / 2);
    // Signal first: work that is marked as running after this sees the loss and does not start.
    leases.forEach(Lease::signalClosing);
    while (now() < graceEnd
        && (leases.stream().anyMatch(lease -> lease.isRunning) || endsInFlight.get() > 0)) {
      Uninterruptibles.sleepUninterruptibly(5 * Durations.MILLISECOND, NANOSECONDS);
    }
    leases.forEach(lease -> inBackground(lease::shutDown));
    background.shutdown();
    if (!Uninterruptibles.awaitTerminationUninterruptibly(
        background, deadline - now(), NANOSECONDS)) {
      LOG.log(Level.WARNING, "closed before all leases were ended; the rest will expire");
    }
    leases.forEach(Lease::stopRenewing);
    lateWrites.close();
    background.shutdownNow();
    // In this order, instrumentation does not see the stream's cancellation as an error.
    keepAlive.close();
    rpc.close();
  }

  static ScheduledExecutorService timer(String name) {
    var timer =
        new ScheduledThreadPoolExecutor(1, daemon(name), new ThreadPoolExecutor.DiscardPolicy());
    timer.setRemoveOnCancelPolicy(true);
    // Adding a task wakes the thread only if no other is due earlier. Most tasks are due in a
    // second or more and soon cancelled, so this one saves a wake-up for each.
    var _ = timer.scheduleWithFixedDelay(() -> {}, 1, 1, SECONDS);
    return timer;
  }

  static ThreadFactory daemon(String name) {
    return task -> {
      var thread = new Thread(task, name);
      thread.setDaemon(true);
      return thread;
    };
  }
}
