package io.claimlock;

import static io.claimlock.Sql.text;

import com.google.gson.JsonObject;
import java.lang.System.Logger.Level;

/** One use of {@link Resumable#run}, which its claim treats as a single step. */
final class FunctionStep<I, R> extends Step<R> {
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
    StepSpan span = StepSpan.start("run", resumable.name);
    try {
      JsonObject step = start(null);
      if (!isFirst) {
        throw new IllegalStateException(
            "this attempt has already run \""
                + resumable.name
                + "\"; run it again only after a failure");
      }
      step.addProperty("function", resumable.name);
      step.addProperty("delay_ms", resumable.delay.toMillis());
      step.addProperty("give_up_ms", resumable.giveUpAfter.toMillis());
      step.addProperty(Resumable.STRICT_BY_DEFAULT, true);
      if (span.traceparent() != null) {
        step.addProperty("traceparent", span.traceparent());
      }
      arguments = step.toString();
      JsonObject reply = database.call("claimlock_open", arguments, resumable.encode(input));
      if (text(reply, "action").equals("run")) {
        span.outcome = "ran";
        reply = run(step, text(reply, "input"));
      }
      return resolve(reply);
    } catch (Throwable e) {
      span.error = e;
      if (isFirst) {
        claim.functions.remove(name);
      }
      confine(e);
      claim.fail(this, e);
      throw e;
    } finally {
      span.end(reference);
    }
  }

  /** The function has finished, so by default its result is treated like any other replay. */
  @Override
  StoredValue.Refuse refuses() {
    return resumable.refuses(false);
  }

  private JsonObject run(JsonObject step, String input) throws Exception {
    claim.markEffect();
    var run = new Run(step, claim);
    try {
      return run.execute(resumable, database, input);
    } catch (Exception e) {
      if (Sql.isCancellation(e)) {
        throw e;
      }
      JsonObject reply;
      try {
        reply = run.report(database, e);
      } catch (Exception second) {
        CallPendingException pending = pending("function", e);
        pending.addSuppressed(second);
        throw pending;
      }
      return switch (text(reply, "action")) {
        case "replay" -> {
          Session.LOG.log(
              Level.WARNING, "a run of function " + reference + " failed, but it has a result", e);
          yield reply;
        }
        case "discard" -> {
          claim.resolve(this);
          throw e;
        }
        default -> throw pending("function", e);
      };
    }
  }
}
