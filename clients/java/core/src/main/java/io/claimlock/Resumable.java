package io.claimlock;

import static com.google.common.base.Preconditions.checkArgument;
import static io.claimlock.Sql.text;
import static java.util.Objects.requireNonNull;

import com.google.gson.JsonObject;
import io.claimlock.StepCodec.Stored;
import java.lang.System.Logger.Level;
import java.sql.SQLException;
import java.time.Duration;
import java.util.function.BooleanSupplier;
import javax.sql.DataSource;

/**
 * A function whose input is stored with its steps, so that a {@link Resumer} can finish it after a
 * crash. A resumer never starts the first step and does start every later one, so make the payment
 * the first. Instances are immutable.
 */
public final class Resumable<I, R> {
  /**
   * The function. It may run many times, so it must have effects only in steps, use the same step
   * names in the same order, and commit before it returns. An exception means "try again".
   */
  @FunctionalInterface
  public interface Body<I, R> {
    R run(Steps steps, I input) throws Exception;
  }

  /** How many functions one {@code resume} has run. */
  public static final class Counts {
    private int finished;
    private int failed;

    private Counts() {}

    public int finished() {
      return finished;
    }

    public int failed() {
      return failed;
    }

    @Override
    public String toString() {
      return finished + " finished, " + failed + " failed";
    }
  }

  /** A member of a function's stored arguments. Those that 0.7.0 began do not have it. */
  static final String STRICT_BY_DEFAULT = "is_strict_by_default";

  final String name;
  final StepCodec<I> inputCodec;
  final StepCodec<R> resultCodec;
  final Body<I, R> body;
  final Duration delay;
  final Duration giveUpAfter;

  /** Null unless the application has chosen. */
  private final Boolean isStrict;

  private Resumable(
      String name,
      StepCodec<I> input,
      StepCodec<R> result,
      Body<I, R> body,
      Duration delay,
      Duration giveUpAfter,
      Boolean isStrict) {
    checkArgument(!name.isEmpty(), "a resumable function requires a name");
    checkArgument(delay.toMillis() > 0, "delay must be at least 1 ms, got %s", delay);
    checkArgument(
        giveUpAfter.toMillis() > 0, "giveUpAfter must be at least 1 ms, got %s", giveUpAfter);
    this.name = name;
    inputCodec = requireNonNull(input);
    resultCodec = requireNonNull(result);
    this.body = requireNonNull(body);
    this.delay = delay;
    this.giveUpAfter = giveUpAfter;
    this.isStrict = isStrict;
  }

  /** Defines a function. Its name must be unique in the database, and stay the same. */
  public static <I, R> Resumable<I, R> of(
      String name, StepCodec<I> input, StepCodec<R> result, Body<I, R> body) {
    return new Resumable<>(
        name, input, result, body, Duration.ofMinutes(1), Duration.ofDays(3), null);
  }

  /** How long after the latest step a resumer may run it. Doubles with each try. Default: 1 min. */
  public Resumable<I, R> delay(Duration delay) {
    return new Resumable<>(name, inputCodec, resultCodec, body, delay, giveUpAfter, isStrict);
  }

  /** How long after the first run resumers stop trying. Default: 72 h. */
  public Resumable<I, R> giveUpAfter(Duration giveUpAfter) {
    return new Resumable<>(name, inputCodec, resultCodec, body, delay, giveUpAfter, isStrict);
  }

  /** The same as {@code strict(true)}. */
  public Resumable<I, R> strict() {
    return strict(true);
  }

  /**
   * Whether a run fails before its next step if decoding the input or a result would lose or change
   * a stored member, as after a field is renamed. The function then stays unfinished. If false,
   * that only logs a warning. By default, functions are strict, but a resumer refuses only a rename
   * in those that 0.7.0 began.
   */
  public Resumable<I, R> strict(boolean isStrict) {
    return new Resumable<>(name, inputCodec, resultCodec, body, delay, giveUpAfter, isStrict);
  }

  StoredValue.Refuse refuses(boolean isStrictByDefault) {
    if (isStrict == null) {
      return isStrictByDefault ? StoredValue.Refuse.CHANGES : StoredValue.Refuse.RENAMES;
    }
    return isStrict ? StoredValue.Refuse.CHANGES : StoredValue.Refuse.NOTHING;
  }

  /** Runs the function through a JDBC pool. See the full form. */
  public R run(Claim claim, DataSource pool, I input) throws Exception {
    return run(claim, CallPool.of(pool), input);
  }

  /**
   * Stores the input and runs the function, or returns its stored result. Call it outside any
   * transaction. If the function fails before a step has happened, its exception propagates.
   *
   * @param database as for {@code callOnce}
   * @param input plain JSON of at most 64 KiB, which is stored unencrypted
   * @throws CallPendingException if the function may have begun, and has no result yet
   * @throws IllegalStateException without a claim, if the input cannot be stored, or if this
   *     attempt has already run the function, unless that run failed
   */
  public R run(Claim claim, SqlExecutor<?> database, I input) throws Exception {
    if (claim == null) {
      throw new IllegalStateException("run requires a claim, but the request is not protected");
    }
    checkArgument(claim.steps != null, "run cannot use a mocked claim: use Rehearsal instead");
    return new FunctionStep<>(this, claim.steps, database).execute(input);
  }

  /** Resumes up to 100 functions through a JDBC pool. See the full form. */
  public Counts resume(DataSource pool) throws SQLException {
    return resume(CallPool.of(pool));
  }

  /** Resumes up to 100 functions. See the full form. */
  public <X extends Exception> Counts resume(SqlExecutor<X> database) throws X {
    return resume(database, 100, () -> false);
  }

  /**
   * Runs the unfinished functions that are due, one at a time on this thread, and logs their
   * failures. It is for a scheduler that is used in place of a {@link Resumer}. Call it outside any
   * transaction.
   *
   * @param isStopping checked before each function. An interrupt also stops it, but can leave a
   *     call pending.
   */
  public <X extends Exception> Counts resume(
      SqlExecutor<X> database, int limit, BooleanSupplier isStopping) throws X {
    checkArgument(limit > 0, "limit must be positive, got %s", limit);
    var calls = new CallDatabase<>(LateWrites.OF_RESUMERS.timer, database, true);
    var counts = new Counts();
    while (counts.finished + counts.failed < limit
        && !isStopping.getAsBoolean()
        && !Thread.currentThread().isInterrupted()) {
      JsonObject reply = calls.call("claimlock_take", name);
      if (!text(reply, "action").equals("run")) {
        break;
      }
      if (resumeTaken(calls, reply)) {
        counts.finished++;
      } else {
        counts.failed++;
      }
    }
    return counts;
  }

  /** Runs the function in a reply of {@code claimlock_take}. Returns whether it has finished. */
  boolean resumeTaken(CallDatabase<?> database, JsonObject reply) {
    JsonObject step = reply.getAsJsonObject("step");
    var run = new Run(step, null);
    String link = step.has("traceparent") ? text(step, "traceparent") : "";
    StepSpan span = StepSpan.tracer.start(StepSpan.RESUME, name, link);
    span.outcome = "ran";
    try {
      run.execute(this, database, text(reply, "input"));
      return true;
    } catch (Throwable e) {
      span.error = e;
      Session.LOG.log(
          Level.WARNING, "cannot finish \"%s\" with ID %s".formatted(name, text(step, "id")), e);
      // An interrupt must not wait for the pool.
      if (!Sql.isCancellation(e)) {
        report(run, database, e);
      }
      Step.restoreInterrupt(e);
      return false;
    } finally {
      span.end(text(step, "id"));
    }
  }

  private static void report(Run run, CallDatabase<?> database, Throwable error) {
    try {
      run.report(database, error);
    } catch (Exception e) {
      Session.LOG.log(Level.DEBUG, "cannot record the function's error", e);
      Step.restoreInterrupt(e);
    }
  }

  String encode(I input) {
    try {
      Stored stored = Step.encode(name, inputCodec, input);
      checkArgument(stored.types().isEmpty(), "plain JSON would lose its types; use a record");
      return stored.json();
    } catch (RuntimeException e) {
      throw new IllegalStateException(
          "the input of \"" + name + "\" cannot be stored: " + e.getMessage(), e);
    }
  }
}
