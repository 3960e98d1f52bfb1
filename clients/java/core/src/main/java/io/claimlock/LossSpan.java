package io.claimlock;

import io.claimlock.v1.Lost;
import java.lang.System.Logger.Level;
import java.util.Locale;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Consumer;
import java.util.function.LongFunction;

/** Records the loss of one lease in its holder's trace, at most once. Never throws. */
final class LossSpan {
  /** From a fencing token to what records a reason under the current span, or to null. */
  static volatile LongFunction<Consumer<String>> tracer =
      canReadGlobal() ? StepTracing::globalLossRecorder : fencingToken -> null;

  private final AtomicReference<Consumer<String>> recorder = new AtomicReference<>();

  /** Call it on the thread that was granted the lease. */
  void begin(long fencingToken) {
    guard(() -> recorder.set(tracer.apply(fencingToken)));
  }

  /** The holder has ended the lease, so a later {@code lost} outcome is not a loss. */
  void dismiss() {
    recorder.set(null);
  }

  void record(Lost lost) {
    if (!lost.getCompletedByHolder()) {
      record(LeaseLostException.from(lost).reason().name().toLowerCase(Locale.ROOT));
    }
  }

  void record(String reason) {
    Consumer<String> once = recorder.getAndSet(null);
    if (once != null) {
      guard(() -> once.accept(reason));
    }
  }

  private static void guard(Runnable tracing) {
    try {
      tracing.run();
    } catch (RuntimeException | LinkageError e) {
      Session.LOG.log(Level.DEBUG, "cannot trace a lease", e);
    }
  }

  /** In an API without {@code isSet}, reading the global instance prevents setting it later. */
  private static boolean canReadGlobal() {
    try {
      Class.forName("io.opentelemetry.api.GlobalOpenTelemetry").getMethod("isSet");
      return true;
    } catch (ReflectiveOperationException | LinkageError e) {
      return false;
    }
  }
}
