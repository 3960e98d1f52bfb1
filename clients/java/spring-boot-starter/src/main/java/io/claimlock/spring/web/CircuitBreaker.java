package io.claimlock.spring.web;

import io.claimlock.CallException;
import io.claimlock.Claimlock;
import java.time.Duration;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Supplier;

/** Remembers an outage, so that requests that fail open do not each wait for the call timeout. */
final class CircuitBreaker {
  private static final Duration PROBE_TIMEOUT = Duration.ofSeconds(2);
  private static final long PROBE_INTERVAL_MILLIS = 100;

  private final Claimlock client;
  private final AtomicReference<CallException> outage = new AtomicReference<>();

  CircuitBreaker(Claimlock client) {
    this.client = client;
  }

  <T> T call(Supplier<T> call) {
    CallException known = outage.get();
    if (known != null) {
      throw known;
    }
    try {
      return call.get();
    } catch (CallException e) {
      if (e.isOutage() && !e.isOverload() && outage.compareAndSet(null, e)) {
        var probe = new Thread(this::awaitRecovery, "claimlock-probe");
        probe.setDaemon(true);
        probe.start();
      }
      throw e;
    }
  }

  private void awaitRecovery() {
    try {
      while (isDown()) {
        Thread.sleep(PROBE_INTERVAL_MILLIS);
      }
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
    } finally {
      outage.set(null);
    }
  }

  private boolean isDown() {
    try {
      client.ping(PROBE_TIMEOUT);
      return false;
    } catch (CallException e) {
      return e.isOutage() && !e.isOverload();
    }
  }
}
