package io.claimlock;

/** The base class of the exceptions that this client throws. */
public abstract class ClaimlockException extends RuntimeException {
  ClaimlockException(String message, Throwable cause) {
    super(ErrorText.escape(message), cause);
  }
}
