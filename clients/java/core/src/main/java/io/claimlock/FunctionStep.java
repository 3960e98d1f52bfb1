package io.claimlock;

import static io.claimlock.Sql.text;

import com.google.gson.JsonObject;
import java.lang.System.Logger.Level;

/** One use of {@link Resumable#run}, which its claim treats as a single step. */
final class FunctionStep<I, R> extends Step<R> {
  private static final int SCHEMA_VERSION = 2;

  private final Resumable<I, R> resumable;
  private final ClaimSteps claim;
  private final CallDatabase<?> database;

  FunctionStep(Resumable<I, R> resumable, ClaimSteps claim, SqlExecutor<?> executor) {
    super(claim, "resumable:" + resumable.name, resumable.resultCodec);
    this.resumable = resumable;
    this.claim = claim;
    database = new CallDatabase<>(claim.lateWrites().timer, executor);
  }

  R execute(I input) throws Exception {
    boolean isFirst = claim.functions.add(name);
    try {
      JsonObject step = start(null);
      if (!isFirst) {
        throw new IllegalStateException(
            "this attempt has already run \""
                + resumable.name
                + "\"; run it again only after a failure");
      }
      step.addProperty("version", SCHEMA_VERSION);
      step.addProperty("function", resumable.name);
      step.addProperty("delay_ms", resumable.delay.toMillis());
      step.addProperty("give_up_ms", resumable.giveUpAfter.toMillis());
      arguments = step.toString();
      JsonObject reply = database.call("claimlock_open", arguments, resumable.encode(input));
      return resolve(text(reply, "action").equals("run") ? run(step, text(reply, "input")) : reply);
    } catch (Throwable e) {
      if (isFirst) {
        claim.functions.remove(name);
      }
      confine(e);
      claim.fail(this, e);
      throw e;
    }
  }

  @Override
  boolean isStrict() {
    return resumable.isStrict;
  }

  private JsonObject run(JsonObject step, String input) throws Exception {
    claim.markEffect();
    try {
      return new Run(step, claim).execute(resumable, database, input);
    } catch (Exception e) {
      if (Sql.isCancellation(e)) {
        throw e;
      }
      JsonObject reply;
      try {
        reply = database.call("claimlock_fail", arguments);
      } catch (Exception second) {
        CallPendingException pending = pending("function", e);
        pending.addSuppressed(second);
        throw pending;
      }
      switch (text(reply, "action")) {
        case "replay" -> {
          Session.LOG.log(
              Level.WARNING, "a run of function " + reference + " failed, but it has a result", e);
          return reply;
        }
        case "discard" -> {
          claim.resolve(this);
          throw e;
        }
        default -> throw pending("function", e);
      }
    }
  }
}
