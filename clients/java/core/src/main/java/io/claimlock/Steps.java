package io.claimlock;

import java.time.Duration;
import java.util.Comparator;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.UUID;

/** Tracks which steps of a claim are unresolved: this attempt does not know if they happened. */
final class Steps {
  static final ClaimResult IN_FLIGHT =
      new ClaimResult.InFlight(Duration.ofSeconds(1), Duration.ZERO);

  private static final Comparator<RuntimeException> PRECEDENCE =
      Comparator.comparing(Steps::isMismatch)
          .thenComparing(e -> e instanceof CallPendingException)
          .thenComparing(e -> e instanceof ClaimlockException);

  private final Set<Step<?>> running = new HashSet<>();
  private final Map<String, RuntimeException> failures = new LinkedHashMap<>();
  private String attempt;
  private boolean isEnded;

  /** Returns the ID of this attempt. */
  synchronized String start(Step<?> step) {
    checkOpen();
    running.add(step);
    if (attempt == null) {
      attempt = UUID.randomUUID().toString();
    }
    return attempt;
  }

  synchronized boolean wasUsed() {
    return attempt != null;
  }

  synchronized void checkOpen() {
    if (isEnded) {
      throw new LeaseLostException(
          LeaseLostException.Reason.RELEASED, "the claim's work has already ended");
    }
  }

  synchronized void resolve(Step<?> step) {
    if (running.remove(step)) {
      failures.remove(step.name);
    }
  }

  /** Does nothing if the step was resolved first. */
  synchronized void fail(Step<?> step, Throwable cause) {
    if (running.remove(step)) {
      keep(
          step,
          cause instanceof RuntimeException unchecked
              ? unchecked
              : new IllegalStateException("step \"" + step.name + "\" failed: " + cause, cause));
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
    return failures.isEmpty() ? Optional.empty() : failures.values().stream().max(PRECEDENCE);
  }

  synchronized boolean hasOnlyMismatches() {
    return failures.values().stream().allMatch(Steps::isMismatch);
  }

  private void keep(Step<?> step, RuntimeException error) {
    failures.merge(step.name, error, (old, next) -> PRECEDENCE.compare(old, next) > 0 ? old : next);
  }

  private static boolean isMismatch(RuntimeException error) {
    return error instanceof ClaimRejectedException e && e.result() instanceof ClaimResult.Mismatch;
  }
}
