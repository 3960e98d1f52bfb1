package io.claimlock;

import io.claimlock.v1.Lost;

/** A claim or lock is no longer held, so another process may be doing the same work. */
public final class LeaseLostException extends ClaimlockException {
  /** Why a lease was lost. */
  public enum Reason {
    /** The server has no record of the lease. */
    NOT_FOUND,
    TAKEN_OVER,
    /** It was released or abandoned with this token, for example by closing the client. */
    RELEASED,
    /** An operator revoked it. */
    FORCED,
    /** The claim was completed by another caller. */
    COMPLETED,
    /** The lock expired on the server. */
    LEASE_OVER,
    /** It expired on the client's clock, because no renewal succeeded in time. */
    NOT_RENEWED,
    /** A reason that this client does not know. */
    UNKNOWN,
    /** Another caller adopted the lock's ticket. */
    ADOPTED
  }

  private final Reason reason;

  LeaseLostException(Reason reason, String detail) {
    super("lease lost (" + reason + "): " + detail, null);
    this.reason = reason;
  }

  LeaseLostException(LeaseLostException original) {
    super(original.getMessage(), null);
    this.reason = original.reason;
  }

  public Reason reason() {
    return reason;
  }

  static LeaseLostException from(Lost lost) {
    Reason reason =
        switch (lost.getReason()) {
          case LOSS_REASON_NOT_FOUND -> Reason.NOT_FOUND;
          case LOSS_REASON_TAKEN_OVER -> Reason.TAKEN_OVER;
          case LOSS_REASON_RELEASED -> Reason.RELEASED;
          case LOSS_REASON_FORCED -> Reason.FORCED;
          case LOSS_REASON_COMPLETED -> Reason.COMPLETED;
          case LOSS_REASON_LEASE_OVER -> Reason.LEASE_OVER;
          case LOSS_REASON_ADOPTED -> Reason.ADOPTED;
          default -> Reason.UNKNOWN;
        };
    return new LeaseLostException(reason, lost.getDetail());
  }
}
