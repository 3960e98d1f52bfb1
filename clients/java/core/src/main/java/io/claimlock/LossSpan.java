package io.claimlock;

import io.claimlock.v1.Lost;
import java.lang.System.Logger.Level;
import java.time.Instant;
import java.util.Locale;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.BiConsumer;
import java.util.function.LongFunction;

/** Records the loss of one lease in its holder's trace, at most once. Never throws or blocks. */
final class LossSpan {
  /** From a fencing token to what records a reason and time under the current span, or to null. */
  static volatile LongFunction<BiConsumer<String, Instant>> tracer =
      canReadGlobal() ? StepTracing::globalLossRecorder : fencingToken -> null;

  /** A span processor may block, and a loss is found under a monitor or on the renewal thread. */
  private static final Executor POOL =
      Executors.newCachedThreadPool(Session.daemon("claimlock-span"));

  private final AtomicReference<BiConsumer<String, Instant>> recorder = new AtomicReference<>();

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
    var once = recorder.getAndSet(null);
    if (once != null) {
      var time = Instant.now();
      POOL.execute(Background.detach(() -> guard(() -> once.accept(reason, time))));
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
