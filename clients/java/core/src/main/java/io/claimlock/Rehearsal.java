package io.claimlock;

import static com.google.common.base.Preconditions.checkState;
import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.Gson;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import io.claimlock.Claim.StepFunction;
import io.claimlock.Claim.StepWork;
import io.claimlock.StepCodec.Stored;
import java.io.IOException;
import java.sql.Connection;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.UUID;
import java.util.function.Supplier;

/** For tests: runs a {@link Resumable} function in memory, without a server or a database. */
public final class Rehearsal<R> {
  /** By default, the key is random, the scope is empty, and the function is interrupted. */
  public static final class Options {
    private String key = UUID.randomUUID().toString();
    private String scope = "";
    private boolean interrupts = true;

    public Options key(String key) {
      this.key = key;
      return this;
    }

    public Options scope(String scope) {
      this.scope = scope;
      return this;
    }

    public Options interrupts(boolean interrupts) {
      this.interrupts = interrupts;
      return this;
    }
  }

  /** What a run did at one position: a step of either kind, or its return. */
  private record Point(String kind, String name) {
    @Override
    public String toString() {
      return equals(RETURN) ? kind : kind + " \"" + name + "\"";
    }
  }

  private static final Point RETURN = new Point("return", "");
  private static final int MAX_BYTES = 65536;
  private static final int MAX_STEPS = 1000;

  private final Options options;
  private final List<Point> path = new ArrayList<>();
  private final Map<String, Stored> results = new HashMap<>();
  private final Set<String> pending = new HashSet<>();
  private final Set<String> boundaries = new HashSet<>();
  private R result;

  private Rehearsal(Options options) {
    this.options = options;
  }

  /** Rehearses with the default options. See the full form. */
  public static <I, R> Rehearsal<R> rehearse(Resumable<I, R> resumable, I input) throws Exception {
    return rehearse(resumable, input, new Options());
  }

  /**
   * Plays one request whose process crashes before each step, after each call and after the
   * function returns. After each crash, it runs the function again on the recorded steps. Then
   * check that each effect has happened once. Pools and transactions are not used, and may be null.
   * A later call that is {@link Resendable} or has {@code rerunAfter}, and that is not found, is
   * sent twice, with the same reference.
   *
   * @throws AssertionError if the function breaks a rule. Its own exceptions propagate.
   */
  public static <I, R> Rehearsal<R> rehearse(Resumable<I, R> resumable, I input, Options options)
      throws Exception {
    var function = new JsonObject();
    function.addProperty("id", "rehearsal");
    function.addProperty("key", options.key);
    function.addProperty("scope", options.scope);
    var rehearsal = new Rehearsal<R>(options);
    boolean isFinished = false;
    while (!isFinished) {
      isFinished = rehearsal.new MemoryRun(function).play(resumable, input);
      Thread.sleep(1); // So that a name with the time in milliseconds varies.
    }
    return rehearsal;
  }

  public R result() {
    return result;
  }

  /** The names of the steps, in order. */
  public List<String> steps() {
    return path.stream().limit(path.size() - 1L).map(Point::name).toList();
  }

  /** The calls that a resumer could start: all but the first step. No payment belongs here. */
  public List<String> resumableCalls() {
    return path.stream().skip(1).filter(p -> p.kind().equals("callOnce")).map(Point::name).toList();
  }

  private final class MemoryRun extends Run {
    private final Error crash = new Error("a crash simulated by the rehearsal; do not catch it");
    private final Set<String> used = new HashSet<>();
    private int position;

    /** The crash or mistake that has ended this run, even if the function catches or wraps it. */
    private volatile Error end;

    MemoryRun(JsonObject function) {
      super(function, null);
      function.addProperty(Resumable.STRICT_BY_DEFAULT, true);
    }

    /** Returns false after a crash. */
    <I> boolean play(Resumable<I, R> resumable, I input) throws Exception {
      try {
        String json = storable("the input", () -> new Stored(resumable.encode(input), "")).json();
        R value = call(resumable, json);
        reach(RETURN);
        Stored stored = encode(resumable.name, resumable.resultCodec, value);
        crashAt("return");
        result = resumable.resultCodec.decoder().apply(stored);
        return true;
      } catch (Throwable e) {
        if (crash.equals(end)) {
          return false;
        } else if (end == null && swallowed == null) {
          throw e;
        }
        throw mistake(
            "the function ignored the error of step \"" + swallowed + "\"; let it propagate", e);
      }
    }

    @Override
    public <T, E extends Exception> T onceWithTimeout(
        Connection tx,
        String name,
        StepCodec<T> codec,
        StepFunction<Connection, T, E> work,
        Duration idle)
        throws E {
      return this.<T, E, E>track(name, () -> write(name, codec, () -> work.apply(tx)));
    }

    @Override
    public <T, X extends Exception, E extends Exception> T once(
        SqlExecutor<X> tx, String name, StepCodec<T> codec, StepWork<T, E> work, Duration idle)
        throws E {
      return this.<T, E, E>track(name, () -> write(name, codec, work));
    }

    @Override
    public <T, X extends Exception> T callOnce(
        SqlExecutor<X> database,
        String name,
        StepCodec<T> codec,
        StepFunction<String, T, ?> run,
        StepFunction<String, Optional<T>, ?> recover,
        Duration rerunAfter) {
      if (run instanceof Resendable<?> && rerunAfter != null) {
        throw mistake("\"" + name + "\" combines Resendable with rerunAfter", null);
      }
      boolean mayRerun = run instanceof Resendable<?> || rerunAfter != null;
      return track(name, () -> codec.decoder().apply(send(name, codec, run, recover, mayRerun)));
    }

    private <T, E extends Exception> T write(String name, StepCodec<T> codec, StepWork<T, E> work)
        throws E {
      var point = new Point("once", name);
      if (!failures.isEmpty() && used.contains(name) && path.contains(point)) {
        // The function is retrying a transaction, whose writes were rolled back.
        results.remove(name);
      } else {
        // A crash would roll back the previous step, if they share a transaction.
        boolean followsOnce = position > 0 && path.get(position - 1).kind().equals("once");
        begin(point, !followsOnce);
      }
      if (!results.containsKey(name)) {
        results.put(name, encode(name, codec, work.run()));
      }
      return codec.decoder().apply(results.get(name));
    }

    private <T> Stored send(
        String name,
        StepCodec<T> codec,
        StepFunction<String, T, ?> run,
        StepFunction<String, Optional<T>, ?> recover,
        boolean mayRerun) {
      // A call that had no effect may be tried again.
      if (!(failures.get(name) instanceof NoEffectException)) {
        begin(new Point("callOnce", name), true);
      }
      if (!results.containsKey(name)) {
        String identity = HexFormat.of().formatHex((scope() + "\n" + key()).getBytes(UTF_8));
        String reference = Claim.referenceOf(identity, name);
        boolean isNew = pending.add(name);
        T value;
        try {
          Supplier<Error> notFound = () -> mistake("recover did not find \"" + name + "\"", null);
          Optional<T> found = isNew ? Optional.empty() : recover.apply(reference);
          // A first call needs a real lookup, because no resumer sends it again.
          boolean mayResend = mayRerun && position > 1 && found.isEmpty();
          value = isNew || mayResend ? run.apply(reference) : found.orElseThrow(notFound);
        } catch (Exception e) {
          if (isNew && e instanceof NoEffectException noEffect) {
            pending.remove(name);
            throw noEffect;
          }
          throw new CallPendingException("call", name, reference, e);
        }
        Stored stored = encode(name, codec, value);
        crashAt("after " + name);
        results.put(name, stored);
      }
      return results.get(name);
    }

    private void begin(Point step, boolean mayCrash) {
      if (!used.add(step.name())) {
        throw mistake("the name \"" + step.name() + "\" is used twice", null);
      }
      reach(step);
      if (mayCrash) {
        crashAt("before " + step.name());
      }
    }

    private void reach(Point point) {
      if (end != null) {
        throw end;
      } else if (position > MAX_STEPS) {
        throw mistake("the function has more than " + MAX_STEPS + " steps", null);
      } else if (position == path.size()) {
        path.add(point);
      }
      Point earlier = path.get(position++);
      if (!earlier.equals(point)) {
        throw mistake("the steps vary between runs: got " + point + " instead of " + earlier, null);
      }
    }

    private void crashAt(String boundary) {
      if (options.interrupts && boundaries.add(boundary)) {
        end = crash;
        throw crash;
      }
    }

    private <T> Stored encode(String name, StepCodec<T> codec, T value) {
      return storable("the result of \"" + name + "\"", () -> Step.encode(name, codec, value));
    }

    /** Adds the checks that PostgreSQL makes. */
    private Stored storable(String what, StepWork<Stored, RuntimeException> encoder) {
      try {
        Stored stored = encoder.run();
        checkState(stored.json().getBytes(UTF_8).length <= MAX_BYTES, "the limit is 64 KiB");
        var _ = new Gson().getAdapter(JsonElement.class).fromJson(stored.json());
        return stored;
      } catch (IOException | RuntimeException e) {
        throw mistake(what + " cannot be stored: " + e.getMessage(), e);
      }
    }

    private Error mistake(String message, Throwable cause) {
      if (end == null) {
        end = new AssertionError(message, cause);
      }
      return end;
    }
  }
}
