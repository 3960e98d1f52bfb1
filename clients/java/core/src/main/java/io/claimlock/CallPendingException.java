package io.claimlock;

/**
 * An external call may have happened, and has no recorded result. Retry with the same key. Its
 * {@link #result} is {@code InFlight}, and its cause is the failure, if there was one.
 */
public final class CallPendingException extends ClaimRejectedException {
  private final String reference;

  CallPendingException(String name, String reference, Throwable cause) {
    super(
        "call \"%s\" with reference %s is pending; retry with the same key"
            .formatted(name, reference),
        Steps.IN_FLIGHT,
        cause);
    this.reference = reference;
  }

  /** The call's ID at the provider and in the view {@code claimlock_pending}. */
  public String reference() {
    return reference;
  }
}
