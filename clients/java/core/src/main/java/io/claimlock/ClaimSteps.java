package io.claimlock;

import com.google.gson.JsonObject;
import java.time.Duration;
import java.util.Comparator;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.BooleanSupplier;

/** Tracks which steps of a claim are unresolved: this attempt does not know if they happened. */
final class ClaimSteps implements StepContext {
  static final ClaimResult IN_FLIGHT =
      new ClaimResult.InFlight(Duration.ofSeconds(1), Duration.ZERO);

  private static final Comparator<RuntimeException> PRECEDENCE =
      Comparator.comparing(ClaimSteps::isMismatch)
          .thenComparing(e -> e instanceof CallPendingException)
          .thenComparing(e -> e instanceof ClaimlockException);

  /** The names of the resumable functions that are running or have returned. */
  final Set<String> functions = ConcurrentHashMap.newKeySet();

  private final Claim claim;
  private final Set<Step<?>> running = new HashSet<>();
  private final Map<String, RuntimeException> failures = new LinkedHashMap<>();
  private final Map<Step<?>, BooleanSupplier> transactions = new LinkedHashMap<>();
  private String attempt;
  private boolean isEnded;

  ClaimSteps(Claim claim) {
    this.claim = claim;
  }

  @Override
  public synchronized JsonObject start(Step<?> step) {
    checkOpen();
    running.add(step);
    if (attempt == null) {
      attempt = UUID.randomUUID().toString();
    }
    JsonObject arguments = claim.describe();
    arguments.addProperty("attempt", attempt);
    return arguments;
  }

  @Override
  public void checkLease() {
    checkOpen();
    if (!claim.renewer.clock.isHeld()) {
      claim.checkHeld();
      throw new LeaseLostException(
          LeaseLostException.Reason.COMPLETED, "the claim is already completed");
    }
  }

  @Override
  public LateWrites lateWrites() {
    return claim.session.lateWrites;
  }

  @Override
  public void markEffect() {
    claim.mayHaveEffect = true;
  }

  synchronized boolean wasUsed() {
    return attempt != null;
  }

  private synchronized void checkOpen() {
    if (isEnded) {
      throw new LeaseLostException(
          LeaseLostException.Reason.RELEASED, "the claim's work has already ended");
    }
  }

  @Override
  public synchronized void resolve(Step<?> step) {
    if (running.remove(step)) {
      failures.remove(step.name);
    }
  }

  @Override
  public synchronized void requireCommit(Step<?> step, BoundExecutor<?> transaction) {
    if (!isEnded) {
      transactions.put(step, transaction.watchTransaction());
    }
  }

  @Override
  public synchronized void fail(Step<?> step, Throwable cause) {
    if (running.remove(step)) {
      keep(step, Step.unchecked(step.name, cause));
    }
  }

  /** The result is final, because the response was made without what a running step finds later. */
  synchronized Optional<RuntimeException> end() {
    isEnded = true;
    for (Step<?> step : running) {
      String message = "step \"" + step.name + "\" is still running; retry with the same key";
      keep(step, new ClaimRejectedException(message, IN_FLIGHT));
    }
    running.clear();
    transactions.forEach((step, isOpen) -> {
      if (isOpen.getAsBoolean()) {
        String message =
            "the transaction of step \""
                + step.name
                + "\" is still open and could roll back, so no result is stored;"
                + " begin and commit it inside the claim's work";
        keep(step, new IllegalStateException(message));
      }
    });
    transactions.clear();
    return failures.isEmpty() ? Optional.empty() : failures.values().stream().max(PRECEDENCE);
  }

  synchronized boolean hasOnlyMismatches() {
    return failures.values().stream().allMatch(ClaimSteps::isMismatch);
  }

  private void keep(Step<?> step, RuntimeException error) {
    failures.merge(step.name, error, (old, next) -> PRECEDENCE.compare(old, next) > 0 ? old : next);
  }

  private static boolean isMismatch(RuntimeException error) {
    return error instanceof ClaimRejectedException e && e.result() instanceof ClaimResult.Mismatch;
  }
}
