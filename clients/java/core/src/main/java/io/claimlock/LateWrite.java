package io.claimlock;

import com.google.gson.JsonObject;
import java.lang.System.Logger.Level;

/** A statement that stores what only this process knows about a call, and is safe to repeat. */
final class LateWrite {
  final String reference;
  private final String function;
  private final String[] parameters;

  /** What an operator can do instead. It never contains the key or the result. */
  private final String advice;

  private LateWrite(String reference, String advice, String function, String... parameters) {
    this.reference = reference;
    this.advice = advice;
    this.function = function;
    this.parameters = parameters;
  }

  static LateWrite withdrawal(String reference, String invocation, String step) {
    String advice =
        "was not sent. If it stays pending, run: SELECT claimlock_resolve_unsent('%s', '%s');"
            .formatted(reference, invocation);
    return new LateWrite(reference, advice, "claimlock_withdraw", step);
  }

  static LateWrite result(String reference, String step, String tries, StepCodec.Stored result) {
    String advice = "has happened, but may have no recorded result. A retry will look it up";
    return new LateWrite(
        reference, advice, "claimlock_record", step, tries, result.json(), result.types());
  }

  <X extends Exception> JsonObject send(Sql<X> sql) throws X {
    return sql.call(function, parameters);
  }

  /** Logs that the client will not send this by itself. The cause may be null. */
  void report(Throwable cause) {
    Session.LOG.log(Level.WARNING, "call " + reference + " " + advice, cause);
  }
}
