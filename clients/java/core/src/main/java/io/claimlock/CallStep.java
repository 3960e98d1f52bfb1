package io.claimlock;

import static io.claimlock.Durations.SECOND;
import static io.claimlock.Durations.now;
import static io.claimlock.Sql.text;
import static java.util.Objects.requireNonNull;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import com.google.common.util.concurrent.Uninterruptibles;
import com.google.gson.JsonObject;
import io.claimlock.Claim.StepFunction;
import io.claimlock.PoolWait.Patience;
import io.claimlock.StepCodec.Stored;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.Optional;
import java.util.UUID;

/** One use of {@code callOnce}. */
final class CallStep<T, X extends Exception> extends Step<T> {
  private static final String NO_TRY = "0";
  private static final long RECORD_RETRY_TIME = 10 * SECOND;

  private final String invocation = UUID.randomUUID().toString();
  private final CallDatabase<X> database;

  /** Whether the database may have an intent of this invocation whose call has had no effect. */
  private boolean hasUnsentIntent;

  private long recordDeadline;

  CallStep(StepContext context, SqlExecutor<X> executor, String name, StepCodec<T> codec) {
    super(context, name, codec);
    LateWrites writes = context.lateWrites();
    database = new CallDatabase<>(writes.timer, executor, writes.equals(LateWrites.OF_RESUMERS));
  }

  T execute(
      StepFunction<String, T, ?> run,
      StepFunction<String, Optional<T>, ?> recover,
      Duration rerunAfter)
      throws X {
    StepSpan span = StepSpan.start("call_once", name);
    try {
      JsonObject step = start(null);
      step.addProperty("invocation", invocation);
      if (rerunAfter != null) {
        step.addProperty("rerun_after_ms", rerunAfter.toMillis());
      }
      if (run instanceof Resendable<?> resendable) {
        step.addProperty("resend_within_ms", resendable.window.toMillis());
      }
      arguments = step.toString();
      requireNonNull(database.executor, "callOnce requires a database");
      requireNonNull(run, "callOnce requires run");
      requireNonNull(recover, "callOnce requires recover, which finds the call by its reference");
      JsonObject reply = intend(NO_TRY);
      boolean wasPending = text(reply, "action").equals("recover");
      if (wasPending) {
        Optional<T> found = recover(recover);
        if (found.isPresent()) {
          span.outcome = "recovered";
          return record(NO_TRY, found.get());
        }
        if (reply.get("may_rerun").getAsBoolean()) {
          reply = intend(text(reply, "tries"));
        }
      }
      return switch (text(reply, "action")) {
        case "replay" -> resolve(reply);
        case "run" -> {
          span.outcome = wasPending ? "resent" : "ran";
          yield run(run, text(reply, "tries"));
        }
        default -> throw pending("call", null);
      };
    } catch (Throwable e) {
      span.error = e;
      restoreInterrupt(e);
      if (hasUnsentIntent) {
        withdraw(e);
      }
      context.fail(this, e);
      throw e;
    } finally {
      span.end(reference);
    }
  }

  /** If the reply is {@code run}, the intent is confirmed and the lease is held. */
  private JsonObject intend(String notFound) throws X {
    return database.use(
        Patience.UNTIL_STARVED,
        sql -> {
          context.lateWrites().sendNow(reference, sql);
          JsonObject reply;
          try {
            reply = sql.call("claimlock_intend", arguments, notFound);
          } catch (Throwable e) {
            hasUnsentIntent = Sql.isTransient(e) && !Sql.isContention(e);
            throw e;
          }
          hasUnsentIntent = text(reply, "action").equals("run");
          if (hasUnsentIntent) {
            confirm(sql, text(reply, "tries"));
          }
          return reply;
        });
  }

  private void confirm(Sql<X> sql, String tries) throws X {
    try {
      sql.call("claimlock_confirm", arguments, tries);
      // A JDBC statement ignores interrupts.
      if (Thread.currentThread().isInterrupted()) {
        throw Rpc.interrupted();
      }
      context.checkLease();
    } catch (Throwable e) {
      markUnsent(new CallDatabase<>(context.lateWrites().timer, sql.executor()), tries)
          .filter(failure -> !failure.equals(e))
          .ifPresent(e::addSuppressed);
      throw e;
    }
  }

  private Optional<T> recover(StepFunction<String, Optional<T>, ?> recover) {
    context.markEffect();
    try {
      return requireNonNull(recover.apply(reference), "recover returned null, not an Optional");
    } catch (Throwable e) {
      confine(e);
      throw pending("call", e);
    }
  }

  private T run(StepFunction<String, T, ?> run, String tries) {
    context.markEffect();
    hasUnsentIntent = false;
    T value;
    try {
      value = run.apply(reference);
    } catch (NoEffectException e) {
      // One from a nested claim or step says nothing about the rest of the call.
      hasUnsentIntent = e.frees(this);
      Optional<Exception> failure = hasUnsentIntent ? markUnsent(database, tries) : Optional.of(e);
      if (failure.isPresent()) {
        throw pending("call", failure.get());
      }
      context.resolve(this);
      throw e;
    } catch (Throwable e) {
      throw pending("call", e);
    }
    return record(tries, value);
  }

  /** Makes one try, and returns its failure, if any. A withdrawal then takes its place. */
  private Optional<Exception> markUnsent(CallDatabase<X> target, String tries) {
    try {
      target.useDespiteInterrupt(sql -> sql.call("claimlock_unsent", arguments, tries));
      hasUnsentIntent = false;
      return Optional.empty();
    } catch (Exception e) {
      hasUnsentIntent = !Sql.isContention(e);
      return Optional.of(e);
    }
  }

  private void withdraw(Throwable cause) {
    var write = LateWrite.withdrawal(reference, invocation, arguments);
    Throwable failure = cause;
    try {
      if (!Sql.isCancellation(cause)) {
        database.use(Patience.BRIEF, write::send);
        return;
      }
    } catch (Throwable e) {
      failure = e;
      if (!Sql.isTransient(e) && !database.isBound()) {
        write.report(e);
        return;
      }
    }
    context.lateWrites().add(write, database, failure);
  }

  private T record(String tries, T value) {
    Stored stored;
    try {
      stored = encode(name, codec, value);
    } catch (Throwable e) {
      throw unstorable(value, e);
    }
    try {
      return resolve(store(LateWrite.result(reference, arguments, tries, stored)));
    } catch (Throwable e) {
      // The result is too large, or is not valid JSON text.
      boolean isRefused = Sql.state(e).equals("CL011") || Sql.state(e).startsWith("22");
      throw isRefused ? unstorable(value, e) : pending("call", e);
    }
  }

  private JsonObject store(LateWrite write) throws X {
    recordDeadline = now() + RECORD_RETRY_TIME;
    for (int failures = 0; ; failures++) {
      long triedAt = now();
      try {
        return database.useDespiteInterrupt(sql -> {
          // The wait for a busy pool does not count.
          recordDeadline += now() - triedAt;
          return write.send(sql);
        });
      } catch (Throwable e) {
        if (!Sql.isTransient(e)) {
          throw e;
        }
        if (database.isBound()
            || Sql.isCancellation(e)
            || context.lateWrites().isClosing.getAsBoolean()
            || now() > recordDeadline) {
          context.lateWrites().add(write, database, e);
          throw e;
        }
        Uninterruptibles.sleepUninterruptibly(Durations.backoff(failures, SECOND / 2), NANOSECONDS);
      }
    }
  }

  private IllegalStateException unstorable(T value, Throwable cause) {
    String type = value == null ? "null" : value.getClass().getName();
    var error =
        new IllegalStateException(
            ("call \"%s\" with reference %s has happened, but its result of type %s cannot be"
                    + " stored: %s. Return an ID from run and recover; until then, the call stays"
                    + " pending")
                .formatted(name, reference, type, cause.getMessage()),
            cause);
    Session.LOG.log(Level.ERROR, error.getMessage(), cause);
    return error;
  }
}
