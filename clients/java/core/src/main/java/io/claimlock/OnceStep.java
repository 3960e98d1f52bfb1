package io.claimlock;

import static io.claimlock.Sql.text;
import static java.util.Objects.requireNonNull;

import com.google.gson.JsonObject;
import io.claimlock.Claim.StepWork;
import io.claimlock.StepCodec.Stored;
import java.time.Duration;

/** One use of {@code once}. */
final class OnceStep<T, X extends Exception> extends Step<T> {
  private final Sql<X> sql;

  OnceStep(StepContext context, SqlExecutor<X> executor, String name, StepCodec<T> codec) {
    super(context, name, codec);
    sql = new Sql<>(executor, true);
  }

  <E extends Exception> T execute(StepWork<T, E> work, Duration idleTimeout) throws X, E {
    boolean hasBegun = false;
    StepSpan span = StepSpan.start("once", name);
    try {
      arguments = start(idleTimeout).toString();
      requireNonNull(work, "once requires work");
      JsonObject reply = sql.call("claimlock_begin", arguments);
      if (!text(reply, "action").equals("run")) {
        return resolve(reply);
      }
      hasBegun = true;
      context.checkLease();
      context.markEffect();
      context.resolve(this);
      span.outcome = "ran";
      T value = work.run();
      sql.executor().flush();
      Stored stored = encode(name, codec, value);
      // Without the check here, only a replay would fail.
      T result =
          refuses() == StoredValue.Refuse.CHANGES ? decode(stored) : codec.decoder().apply(stored);
      sql.call("claimlock_finish", arguments, stored.json(), stored.types());
      if (sql.executor() instanceof BoundExecutor<X> transaction) {
        context.requireCommit(this, transaction);
      }
      return result;
    } catch (Throwable e) {
      span.error = e;
      confine(e);
      context.fail(this, e);
      if (hasBegun && sql.executor() instanceof BoundExecutor<X> transaction) {
        transaction.onStepFailed();
      }
      throw e;
    } finally {
      span.end(reference);
    }
  }

  /** Whether the connection is still in the transaction in which the step began. */
  boolean isOpen() throws X {
    return sql.call("claimlock_is_open", arguments).get("is_open").getAsBoolean();
  }
}
