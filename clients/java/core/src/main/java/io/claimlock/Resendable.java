package io.claimlock;

import static com.google.common.base.Preconditions.checkArgument;
import static java.util.Objects.requireNonNull;

import io.claimlock.Claim.StepFunction;
import java.time.Duration;

/**
 * A {@code run} function of {@link Steps#callOnce} that may be sent again, because its provider
 * deduplicates the reference. Pass it directly: inside another lambda, it is an ordinary function.
 */
public final class Resendable<T> implements StepFunction<String, T, Exception> {
  final Duration window;
  private final StepFunction<String, T, ?> run;

  private Resendable(Duration window, StepFunction<String, T, ?> run) {
    this.window = window;
    this.run = run;
  }

  /**
   * States that {@code run} sends the reference as an idempotency key, which the provider keeps for
   * twice this window. Within it, a call that {@code recover} does not find is sent again at once.
   * This cannot be combined with {@code rerunAfter}.
   */
  public static <T> Resendable<T> within(Duration window, StepFunction<String, T, ?> run) {
    requireNonNull(window, "Resendable.within requires a duration");
    checkArgument(
        window.compareTo(Duration.ofMillis(1)) >= 0 && window.compareTo(Duration.ofDays(365)) <= 0,
        "the resend window must be from 1 ms to 365 days, got %s",
        window);
    return new Resendable<>(window, requireNonNull(run, "Resendable.within requires run"));
  }

  @Override
  public T apply(String reference) throws Exception {
    return run.apply(reference);
  }
}
