package io.claimlock;

/** The work did not run, or stopped at a step, and there is no stored result to return. */
public class ClaimRejectedException extends ClaimlockException {
  private final transient ClaimResult result;

  ClaimRejectedException(String message, ClaimResult result) {
    this(message, result, null);
  }

  ClaimRejectedException(String message, ClaimResult result, Throwable cause) {
    super(message, cause);
    this.result = result;
  }

  /**
   * {@code InFlight}, {@code Mismatch}, {@code Uncertain}, or a {@code Replay} with no response.
   */
  public ClaimResult result() {
    return result;
  }
}
