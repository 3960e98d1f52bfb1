package io.claimlock.spring.web;

import jakarta.servlet.http.HttpServletRequest;

/** Observes the filter, for example to count events. Its exceptions are logged and ignored. */
@FunctionalInterface
public interface IdempotencyListener {
  /** What happened to a request. */
  enum Event {
    CLAIMED,
    REPLAYED,
    /** The key is in flight or uncertain. */
    CONFLICT,
    MISMATCH,
    /** The handler finished after another attempt had taken over. */
    LOST,
    /** A call to Claimlock or a step failed, a call is pending, or the filter is misconfigured. */
    STORE_ERROR
  }

  void on(Event event, HttpServletRequest request);
}
