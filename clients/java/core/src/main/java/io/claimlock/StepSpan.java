package io.claimlock;

import java.sql.SQLException;
import java.util.function.UnaryOperator;

/** The span of one step or run. It does nothing, until {@link StepTracing} supplies a subclass. */
class StepSpan {
  /** The operation of a resumer's run. Its span starts a trace. */
  static final String RESUME = "resume";

  interface Tracer {
    /** The span is current until it ends. {@code link} is a traceparent, or empty. */
    StepSpan start(String operation, String name, String link);
  }

  static volatile Tracer tracer = (operation, name, link) -> new StepSpan();

  /** Lets a task on another thread continue the caller's trace, which the agent does by itself. */
  static volatile UnaryOperator<Runnable> inCurrentTrace = task -> task;

  /** What is reported unless there is an {@link #error}. */
  String outcome = "replayed";

  Throwable error;

  static StepSpan start(String operation, String name) {
    return tracer.start(operation, name, "");
  }

  /** Names the error that left a call or function pending. Unlike a message, it holds no secret. */
  static String typeOf(Throwable error) {
    if (error instanceof CallPendingException && error.getCause() != null) {
      return typeOf(error.getCause());
    }
    String state = error instanceof SQLException sql ? sql.getSQLState() : null;
    return state == null ? error.getClass().getName() : "SQLSTATE " + state;
  }

  /** Null unless the span is part of a trace. */
  String traceparent() {
    return null;
  }

  /** The reference is null if the step failed before it had one. */
  void end(String reference) {}
}
