package io.claimlock.spring.web;

/** How close a request has come to the body of its handler. See {@link ProgressConfiguration}. */
final class Progress {
  enum Stage {
    /** Spring MVC has selected no handler. Another servlet may be handling the request. */
    UNSEEN,
    /** In a handler interceptor, or stopped by an argument that cannot be resolved. */
    PREPARING,
    /** In the advice around the handler, such as method security. */
    ADVICE,
    /** The handler is about to be called, or has been. */
    DISPATCHED,
    ENTERED
  }

  volatile Object handler;
  private Stage stage = Stage.UNSEEN;
  private boolean isFreed;

  synchronized Stage stage() {
    return stage;
  }

  synchronized void move(Stage from, Stage to) {
    stage = stage == from ? to : stage;
  }

  /** Returns false if it is too late, as when advice gave up waiting for another thread. */
  synchronized boolean enter() {
    stage = Stage.ENTERED;
    return !isFreed;
  }

  /** Keeps the handler from starting, and returns true, if it is known not to have started. */
  synchronized boolean prevent() {
    isFreed |= stage == Stage.PREPARING || stage == Stage.ADVICE;
    return isFreed;
  }
}
