package io.claimlock;

import java.util.function.BooleanSupplier;

/**
 * An executor for one connection or transaction that belongs to the caller. The client never
 * retries a statement on it.
 */
@FunctionalInterface
public interface BoundExecutor<X extends Exception> extends SqlExecutor<X> {
  /** Reports that {@code once} is about to throw, and that its transaction cannot commit. */
  default void onStepFailed() {}

  /**
   * Called in the transaction of a {@code once} that has written. The result reports later, on any
   * thread, whether that transaction is still open, in which case the claim is not completed.
   */
  default BooleanSupplier watchTransaction() {
    return () -> false;
  }
}
