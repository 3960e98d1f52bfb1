package io.claimlock;

/**
 * Throw this, or a subclass, from idempotent work that is certain to have had no side effects. It
 * frees the key of the innermost claim only, so create a new instance each time. Any other
 * exception is treated like an expired lease. Inside {@code once} or {@code callOnce}, it covers
 * only that step.
 */
public class NoEffectException extends RuntimeException {
  private transient Object innermost;

  public NoEffectException(String message) {
    super(message);
  }

  public NoEffectException(String message, Throwable cause) {
    super(message, cause);
  }

  /**
   * True only for the first claim or step to ask, because the work around it may have had effects.
   */
  @SuppressWarnings("ReferenceEquality")
  synchronized boolean frees(Object owner) {
    if (innermost == null) {
      innermost = owner;
    }
    return innermost == owner;
  }
}
