package io.claimlock;

/**
 * An external call may have happened, or a {@link Resumable} function may have begun, and has no
 * recorded result. Retry with the same key. Its {@link #result} is {@code InFlight}, and its cause
 * is the failure, if there was one.
 */
public final class CallPendingException extends ClaimRejectedException {
  private final String reference;

  CallPendingException(String kind, String name, String reference, Throwable cause) {
    super(
        "%s \"%s\" with reference %s is pending; retry with the same key"
            .formatted(kind, name, reference),
        ClaimSteps.IN_FLIGHT,
        cause);
    this.reference = reference;
  }

  /**
   * The call's ID at the provider and in the view {@code claimlock_pending}, or the function's in
   * {@code claimlock_unfinished}.
   */
  public String reference() {
    return reference;
  }
}
