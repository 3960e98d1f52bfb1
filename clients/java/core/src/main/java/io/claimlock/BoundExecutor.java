package io.claimlock;

/**
 * An executor for one connection or transaction that belongs to the caller. The client never
 * retries a statement on it.
 */
@FunctionalInterface
public interface BoundExecutor<X extends Exception> extends SqlExecutor<X> {
  /** Reports that {@code once} is about to throw, and that its transaction cannot commit. */
  default void onStepFailed() {}
}
