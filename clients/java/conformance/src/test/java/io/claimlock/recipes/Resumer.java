package io.claimlock.recipes;

import static java.util.concurrent.TimeUnit.MINUTES;

import io.claimlock.CallPool;
import io.claimlock.Resumable;
import java.util.concurrent.Executors;

/** Close the result before the pools. It waits for the running function. */
interface Resumer {
  static AutoCloseable start(Resumable<?, ?> checkout, CallPool calls) {
    var scheduler = Executors.newSingleThreadScheduledExecutor();
    Runnable resume =
        () -> {
          try {
            checkout.resume(calls, 100, scheduler::isShutdown);
          } catch (Exception e) { // It would cancel the schedule.
            System.getLogger("resumer").log(System.Logger.Level.ERROR, "cannot resume", e);
          }
        };
    var unused = scheduler.scheduleWithFixedDelay(resume, 0, 1, MINUTES);
    return () -> {
      scheduler.shutdown(); // shutdownNow would interrupt a call.
      scheduler.awaitTermination(1, MINUTES);
    };
  }
}
