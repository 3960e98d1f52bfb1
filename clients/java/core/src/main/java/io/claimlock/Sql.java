package io.claimlock;

import com.google.common.base.Throwables;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.lang.System.Logger.Level;
import java.sql.SQLException;
import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.Optional;

/** Calls the functions that {@code claimlock schema} prints, and maps their errors. */
record Sql<X extends Exception>(SqlExecutor<X> executor, boolean isStep) {
  private static final int SCHEMA_VERSION = 4;

  /** Counts as no SQLSTATE: PostgreSQL never sends it, and Tomcat's pool uses it for a timeout. */
  private static final String GENERAL_ERROR = "HY000";

  /**
   * Ends a resumer's poll, which has no version parameter, so that an older schema refuses it
   * before it counts a try.
   */
  private static final String VERSION_CHECK =
      " FROM claimlock_enter(CAST(json_build_object('version', " + SCHEMA_VERSION + ") AS text))";

  /** The members that every function's first parameter has. */
  static JsonObject arguments(Lease lease, Duration idleTimeout) {
    var arguments = new JsonObject();
    arguments.addProperty("version", SCHEMA_VERSION);
    arguments.addProperty("lease_ms", lease.renewer.lease / Durations.MILLISECOND);
    if (idleTimeout != null) {
      arguments.addProperty("idle_timeout_ms", idleTimeout.toMillis());
    }
    return arguments;
  }

  /** A member of a reply, or empty if it is missing or null. */
  static String text(JsonObject reply, String name) {
    JsonElement member = reply.get(name);
    return member == null || member.isJsonNull() ? "" : member.getAsString();
  }

  /** The SQLSTATE of an error or its causes, or empty. */
  static String state(Throwable error) {
    return databaseError(error).map(SQLException::getSQLState).orElse("");
  }

  /** Whether a retry may succeed. The statement may also have committed. */
  static boolean isTransient(Throwable error) {
    return state(error).matches("|(08|40|53|55|57|58)...|25006");
  }

  /** Whether another attempt has the step. */
  static boolean isContention(Throwable error) {
    return state(error).equals("55P03");
  }

  /** Whether this thread is interrupted, or an interrupt caused the error. */
  static boolean isCancellation(Throwable error) {
    return Thread.currentThread().isInterrupted() || hasInterrupt(error);
  }

  static boolean hasInterrupt(Throwable error) {
    return Throwables.getCausalChain(error).stream()
        .anyMatch(InterruptedException.class::isInstance);
  }

  private static Optional<SQLException> databaseError(Throwable error) {
    for (Throwable cause : Throwables.getCausalChain(error)) {
      if (cause instanceof SQLException failure
          && failure.getSQLState() != null
          && !failure.getSQLState().equals(GENERAL_ERROR)) {
        return Optional.of(failure);
      }
    }
    return Optional.empty();
  }

  JsonObject call(String function, String... parameters) throws X {
    String placeholders = String.join(", ", Collections.nCopies(parameters.length, "?"));
    String check = function.startsWith("claimlock_take") ? VERSION_CHECK : "";
    String value = execute("SELECT " + function + "(" + placeholders + ")" + check, parameters);
    if (value == null) {
      throw new IllegalStateException("the SqlExecutor returned no value for " + function);
    }
    JsonObject reply = JsonParser.parseString(value).getAsJsonObject();
    log(Level.WARNING, text(reply, "warning"));
    log(Level.ERROR, text(reply, "error"));
    return reply;
  }

  String execute(String sql, String... parameters) throws X {
    try {
      return executor.execute(sql, List.of(parameters));
    } catch (Exception e) {
      databaseError(e).ifPresent(this::throwIfMapped);
      throw e;
    }
  }

  private void throwIfMapped(SQLException e) {
    switch (e.getSQLState()) {
      case "CL010" ->
          throw new ClaimRejectedException(
              "the key was used for a different request", new ClaimResult.Mismatch(""), e);
      case "55P03" -> {
        if (isStep) {
          throw new ClaimRejectedException(
              "another attempt is running this step; retry with the same key",
              ClaimSteps.IN_FLIGHT,
              e);
        }
      }
      case "CL012" ->
          throw new LeaseLostException(LeaseLostException.Reason.TAKEN_OVER, e.getMessage());
      case "CL011", "CL013" -> throw new IllegalStateException(ErrorText.escape(e.getMessage()), e);
      case "25P01" -> throw new IllegalStateException("fence needs an open transaction", e);
      case "42883", "42P01" ->
          throw new IllegalStateException(
              "the Claimlock schema is missing or outdated: apply the output of `claimlock schema`",
              e);
      default -> {}
    }
  }

  private static void log(Level level, String message) {
    if (!message.isEmpty()) {
      Session.LOG.log(level, ErrorText.escape(message));
    }
  }
}
