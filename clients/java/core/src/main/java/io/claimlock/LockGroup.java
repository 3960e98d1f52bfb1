package io.claimlock;

import static java.util.concurrent.CompletableFuture.runAsync;

import io.grpc.Context;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.CompletionStage;
import java.util.function.Consumer;
import java.util.stream.Collectors;

/** Locks that are held together. If one is lost, the others are left to expire. Thread-safe. */
public final class LockGroup implements AutoCloseable, Fenceable {
  /** Code that runs under a group, returns {@code T} and may throw {@code E}. */
  @FunctionalInterface
  public interface GroupWork<T, E extends Throwable> {
    T run(LockGroup held) throws E;
  }

  private final List<DistributedLock> locks = new ArrayList<>();
  private LeaseLostException loss;

  LockGroup(Session session, Collection<LockOptions> resources, Duration maxWait) {
    if (resources.isEmpty() || resources.size() > 64) {
      throw new IllegalArgumentException("expected 1 to 64 resources, got " + resources.size());
    }
    // Valid names are ASCII, so their natural order is byte order.
    var sorted = new TreeMap<String, LockOptions>();
    for (LockOptions options : resources) {
      options.checkUsableIn("a group");
      if (sorted.put(options.request.getResource(), options) != null) {
        throw new IllegalArgumentException("duplicate resource " + options.request.getResource());
      }
    }
    long deadline = Durations.now() + Durations.nanos(Durations.toProto(maxWait));
    var waiting = Context.current().fork().withCancellation();
    try {
      for (LockOptions options : sorted.values()) {
        var left = Duration.ofNanos(Math.max(0, deadline - Durations.now()));
        locks.add(DistributedLock.acquire(session, options.maxWait(left), false, waiting));
        locks.get(locks.size() - 1).whenLost().thenAccept(waiting::cancel);
        locks.forEach(Lease::checkHeld);
      }
    } catch (RuntimeException e) {
      // No work has run, so even a lost lock needs no lock delay.
      inParallel(lock -> session.quietly(lock::release));
      throw waiting.cancellationCause() instanceof LeaseLostException lost
          ? new LeaseLostException(lost)
          : e;
    }
    locks.forEach(lock -> lock.whenLost().thenRun(this::propagateLoss));
  }

  /** The fencing token of each resource. Tokens of different resources are not comparable. */
  public Map<String, Long> fencingTokens() {
    return locks.stream().collect(Collectors.toMap(DistributedLock::resource, Lease::fencingToken));
  }

  @Override
  public <X extends Exception> void fence(SqlExecutor<X> transaction, Duration idleTimeout)
      throws X {
    DistributedLock.fenceAll(locks, transaction, idleTimeout);
  }

  public boolean isLost() {
    return propagateLoss() != null;
  }

  /** Throws {@link LeaseLostException} if any lock was lost. Call it before each side effect. */
  public void checkHeld() {
    if (isLost()) {
      throw new LeaseLostException(loss);
    }
  }

  /** Completes with the first loss, on a background thread. */
  public CompletionStage<LeaseLostException> whenLost() {
    return locks.get(0).whenLost().thenApply(ignored -> propagateLoss());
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
      inParallel(DistributedLock::close);
    } catch (CompletionException e) {
      checkHeld();
      throw e.getCause() instanceof RuntimeException cause ? cause : e;
    }
  }

  /** Returns the first loss, or null. */
  private synchronized LeaseLostException propagateLoss() {
    for (int i = 0; loss == null && i < locks.size(); i++) {
      loss = locks.get(i).renewer.clock.loss();
      // A closing client signals every lock itself, and still releases them.
      if (loss != null && !loss.equals(locks.get(i).session.closing)) {
        locks.forEach(lock -> lock.lose(loss));
      }
    }
    return loss;
  }

  /** Waits for every call, even on an interrupted thread. */
  private void inParallel(Consumer<DistributedLock> call) {
    var calls =
        locks.stream().map(lock -> runAsync(() -> call.accept(lock), lock.session.listeners));
    CompletableFuture.allOf(calls.toArray(CompletableFuture<?>[]::new)).join();
  }
}
