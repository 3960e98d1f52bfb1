package io.claimlock;

import com.google.common.util.concurrent.Futures;
import io.grpc.Context;
import java.util.concurrent.FutureTask;

/**
 * Keeps shared and background work out of the trace of the request that started it. The
 * OpenTelemetry agent carries the trace context into every executor's tasks, and also stores it in
 * gRPC's context, through which it can be reset without the OpenTelemetry API.
 */
final class Background {
  /** Not {@link Context#ROOT}, under which the agent keeps the current trace context. */
  private static final Context EMPTY = contextOfNewThread();

  private Background() {}

  static Runnable detach(Runnable task) {
    // The agent ignores a context that is already attached, even if a span has started since.
    return EMPTY.fork().wrap(task);
  }

  private static Context contextOfNewThread() {
    var context = new FutureTask<>(Context::current);
    new Thread(null, context, "claimlock-context", 0, /* inheritThreadLocals= */ false).start();
    return Futures.getUnchecked(context);
  }
}
