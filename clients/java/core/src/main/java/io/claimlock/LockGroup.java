package io.claimlock;

import static com.google.common.util.concurrent.Uninterruptibles.tryAcquireUninterruptibly;
import static java.util.concurrent.CompletableFuture.runAsync;
import static java.util.concurrent.CompletableFuture.supplyAsync;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import io.grpc.Context;
import io.grpc.Context.CancellableContext;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.TreeMap;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.Semaphore;
import java.util.function.Consumer;

/** Locks that are held together. If one is lost, the others are left to expire. Thread-safe. */
public final class LockGroup implements AutoCloseable, Fenceable {
  /** Code that runs under a group, returns {@code T} and may throw {@code E}. */
  @FunctionalInterface
  public interface GroupWork<T, E extends Throwable> {
    T run(LockGroup held) throws E;
  }

  private static final int MAX_LOCKS = 1000;
  private static final int MAX_PARALLEL_CALLS = 64;

  /** A group of up to this many locks is acquired one at a time. */
  private static final int MAX_UNBATCHED = 16;

  private final List<DistributedLock> locks = new ArrayList<>();
  private final Map<String, Long> fencingTokens = new HashMap<>();
  private final CompletableFuture<LeaseLostException> firstLoss = new CompletableFuture<>();
  private LeaseLostException loss;

  LockGroup(Session session, Collection<LockOptions> resources, Duration maxWait) {
    var sorted = List.copyOf(sortedAndDistinct(resources));
    long deadline = Durations.now() + Durations.nanos(Durations.toProto(maxWait));
    var waiting = Context.current().fork().withCancellation();
    var _ = firstLoss.thenAccept(waiting::cancel);
    var tokens = new HashMap<String, Long>();
    var fixed = new ArrayList<DistributedLock>();
    try {
      for (boolean isBatching = sorted.size() > MAX_UNBATCHED; locks.size() < sorted.size(); ) {
        int next = locks.size();
        var left = Duration.ofNanos(Math.max(0, deadline - Durations.now()));
        // Equal groups queue for their first lock instead of competing for the others.
        if (isBatching && next > 0 && left.isPositive()) {
          int end = Math.min(next + MAX_PARALLEL_CALLS, sorted.size());
          isBatching = tryBatch(session, sorted.subList(next, end), waiting);
        } else {
          keep(DistributedLock.acquire(session, sorted.get(next).maxWait(left), false, waiting));
        }
      }
      for (int i = 0; i < locks.size(); i++) {
        var lock = locks.get(i);
        tokens.put(lock.resource(), lock.fencingToken());
        if (sorted.get(i).isFixed) {
          fixed.add(lock);
        }
      }
      var _ = firstLoss.thenRun(this::propagateLoss);
      // The earlier locks have used part of their leases. The caller gets the whole of each.
      fixed.forEach(lock -> lock.renewer.stopRenewals());
      renewAll(fixed, null);
      locks.forEach(DistributedLock::deliver);
      checkHeld();
    } catch (RuntimeException e) {
      // No work has run, so even a lost lock needs no lock delay.
      inParallel(locks, lock -> session.quietly(lock::releaseEvenIfLost)).join();
      throw waiting.cancellationCause() instanceof LeaseLostException lost
          ? new LeaseLostException(lost)
          : e;
    }
    for (LockOptions options : resources) {
      fencingTokens.put(options.name, tokens.get(options.request.getResource()));
    }
  }

  private void keep(DistributedLock lock) {
    locks.add(lock);
    lock.whenLost().thenAccept(firstLoss::complete);
  }

  /**
   * Tries the locks at once, without waiting, keeps those before the first that is not granted, and
   * returns whether that is all of them. Releases all other tokens: even a refused one may have a
   * request in flight. Throws unless the server confirms that, because waiting for a lock while a
   * later one may be held could deadlock.
   */
  private boolean tryBatch(Session session, List<LockOptions> batch, CancellableContext waiting) {
    record Try(LockOptions options, CompletableFuture<DistributedLock> granted) {}
    Executor threads = task -> session.listeners.execute(StepSpan.inCurrentTrace.apply(task));
    var tries = new ArrayDeque<Try>();
    for (LockOptions member : batch) {
      var options = member.token(UUID.randomUUID().toString());
      var granted =
          supplyAsync(() -> DistributedLock.acquire(session, options, false, waiting), threads);
      // An error that persists is reported when the lock is requested singly.
      tries.add(new Try(options, granted.exceptionally(_ -> null)));
    }
    try {
      while (!tries.isEmpty() && tries.peek().granted.get() != null) {
        keep(tries.remove().granted.join());
      }
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
      waiting.cancel(null);
    } catch (ExecutionException e) {
      throw new AssertionError(e);
    }
    var releases = new ArrayList<CompletableFuture<Void>>();
    for (Try later : tries) {
      Runnable release =
          () -> {
            Optional.ofNullable(later.granted.join()).ifPresent(Lease::finish);
            DistributedLock.spendToken(session, later.options);
          };
      releases.add(runAsync(release, threads));
    }
    try {
      CompletableFuture.allOf(releases.toArray(CompletableFuture<?>[]::new)).join();
    } catch (CompletionException e) {
      if (Thread.currentThread().isInterrupted()) {
        throw Rpc.interrupted();
      }
      throw e.getCause() instanceof RuntimeException cause ? cause : e;
    }
    return tries.isEmpty();
  }

  private static Collection<LockOptions> sortedAndDistinct(Collection<LockOptions> resources) {
    // Valid names are sent as ASCII, so their natural order is byte order.
    var sorted = new TreeMap<String, LockOptions>();
    for (LockOptions options : resources) {
      options.checkUsableIn("a group");
      LockOptions earlier = sorted.put(options.request.getResource(), options);
      if (earlier != null && !earlier.isEquivalent(options)) {
        throw new IllegalArgumentException(
            "duplicate resource " + ErrorText.escape(options.name) + " has different options");
      }
    }
    if (sorted.size() > MAX_LOCKS) {
      throw new IllegalArgumentException(
          "expected at most " + MAX_LOCKS + " resources, got " + sorted.size());
    }
    return sorted.values();
  }

  /**
   * The fencing token of each resource, by its name as given. Tokens of different resources are not
   * comparable.
   */
  public Map<String, Long> fencingTokens() {
    return new HashMap<>(fencingTokens);
  }

  @Override
  public <X extends Exception> void fence(SqlExecutor<X> transaction, Duration idleTimeout)
      throws X {
    if (!locks.isEmpty()) {
      DistributedLock.fenceAll(locks, transaction, idleTimeout);
    }
  }

  /** Renews every lock for its original lease. */
  public void renew() {
    renew(null);
  }

  /** Calls {@link DistributedLock#renew(Duration)} on every lock, and throws like it. */
  public void renew(Duration lease) {
    renewAll(locks, lease);
  }

  private void renewAll(List<DistributedLock> members, Duration lease) {
    checkHeld();
    try {
      inParallel(members, lock -> lock.renew(lease)).get();
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
      throw Rpc.interrupted();
    } catch (ExecutionException e) {
      checkHeld();
      throw e.getCause() instanceof RuntimeException cause ? cause : new CompletionException(e);
    }
    checkHeld();
  }

  public boolean isLost() {
    return propagateLoss() != null;
  }

  /** Throws {@link LeaseLostException} if any lock was lost. Call it before each side effect. */
  public void checkHeld() {
    if (isLost()) {
      locks.forEach(lock -> lock.renewer.clock.recordExpiry());
      throw new LeaseLostException(loss);
    }
  }

  /** Completes with the first loss, on a background thread. */
  public CompletionStage<LeaseLostException> whenLost() {
    return firstLoss.minimalCompletionStage().thenApply(_ -> propagateLoss());
  }

  /** Calls {@link Lease#markRunning} on every lock. */
  public void markRunning() {
    locks.forEach(Lease::markRunning);
  }

  /** Releases the locks, or throws {@link LeaseLostException} if the group was lost. */
  @Override
  public void close() {
    propagateLoss();
    try {
      inParallel(locks, DistributedLock::close).join();
    } catch (CompletionException e) {
      checkHeld();
      throw e.getCause() instanceof RuntimeException cause ? cause : e;
    }
  }

  /** Returns the first loss, or null. */
  private synchronized LeaseLostException propagateLoss() {
    for (int i = 0; loss == null && i < locks.size(); i++) {
      loss = locks.get(i).renewer.clock.loss();
      // A closing client signals every lock itself, and work that stops still releases them.
      if (loss != null && !loss.equals(locks.get(i).session.closing)) {
        locks.forEach(lock -> lock.lose(loss));
      }
    }
    return loss;
  }

  /**
   * Starts a call for each lock, even on an interrupted thread. Each call occupies a thread, so
   * their number is limited, but only briefly: in an outage, every batch would take a call timeout.
   */
  private static CompletableFuture<Void> inParallel(
      List<DistributedLock> members, Consumer<DistributedLock> call) {
    var slots = new Semaphore(MAX_PARALLEL_CALLS);
    long limitedUntil = Durations.now() + Rpc.ATTEMPT_TIMEOUT;
    var calls = new ArrayList<CompletableFuture<Void>>();
    for (DistributedLock lock : members) {
      var _ = tryAcquireUninterruptibly(slots, limitedUntil - Durations.now(), NANOSECONDS);
      Runnable task = StepSpan.inCurrentTrace.apply(() -> call.accept(lock));
      var started = runAsync(task, lock.session.listeners);
      calls.add(started.whenComplete((result, error) -> slots.release()));
    }
    return CompletableFuture.allOf(calls.toArray(CompletableFuture<?>[]::new));
  }
}
