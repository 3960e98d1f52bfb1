package io.claimlock;

import com.google.gson.JsonObject;

/** What a step runs under: a claim, or a run of a resumable function. */
interface StepContext {
  interface Action<T, X extends Exception, E extends Exception> {
    T run() throws X, E;
  }

  /** Surrounds a whole step. */
  default <T, X extends Exception, E extends Exception> T track(String name, Action<T, X, E> step)
      throws X, E {
    return step.run();
  }

  /** Returns a new copy of the arguments that all its steps share. */
  JsonObject start(Step<?> step);

  /** Throws if no callback may start. */
  void checkLease();

  LateWrites lateWrites();

  /** See {@link Resumable#strict}. */
  default StoredValue.Refuse refuses() {
    return StoredValue.Refuse.RENAMES;
  }

  // Only a claim needs the rest, because it treats a whole run as one step.

  default void markEffect() {}

  default void resolve(Step<?> step) {}

  /** Reports a step that has written in a transaction, which must end before the claim does. */
  default void requireCommit(Step<?> step, BoundExecutor<?> transaction) {}

  /** Does nothing if the step was resolved first. */
  default void fail(Step<?> step, Throwable cause) {}
}
