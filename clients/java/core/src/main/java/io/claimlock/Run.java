package io.claimlock;

import static io.claimlock.Sql.text;

import com.google.gson.JsonArray;
import com.google.gson.JsonObject;
import io.claimlock.StepCodec.Stored;
import java.lang.System.Logger.Level;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.Map;
import java.util.Set;

/** One execution of a resumable function. Enforces the rules that the database cannot see. */
non-sealed class Run implements Steps, StepContext {
  final Map<String, Throwable> failures = new LinkedHashMap<>();

  /** The step whose error the function has caught and ignored, if any. */
  volatile String swallowed;

  private final Set<String> done = new LinkedHashSet<>();
  private final JsonObject function;

  /** Null for a resumer. */
  private final StepContext claim;

  private boolean isStepRunning;
  private boolean hasResult;
  private volatile boolean hasEnded;
  private volatile StoredValue.Refuse refuses;

  Run(JsonObject function, StepContext claim) {
    this.function = function;
    this.claim = claim;
  }

  /** Calls the function, and returns the reply that has its stored result. */
  final <I, R> JsonObject execute(Resumable<I, R> resumable, CallDatabase<?> database, String input)
      throws Exception {
    Stored result = Step.encode(resumable.name, resumable.resultCodec, call(resumable, input));
    return database.call("claimlock_close", arguments().toString(), result.json(), result.types());
  }

  /** Returns the reply of {@code claimlock_fail}. */
  final JsonObject report(CallDatabase<?> database, Throwable error) throws Exception {
    JsonObject arguments = function.deepCopy();
    arguments.addProperty("error_type", StepSpan.typeOf(error));
    synchronized (this) {
      failures.keySet().stream()
          .findFirst()
          .ifPresent(it -> arguments.addProperty("failed_step", it));
    }
    return database.call("claimlock_fail", arguments.toString());
  }

  final <I, R> R call(Resumable<I, R> resumable, String input) throws Exception {
    try {
      refuses = resumable.refuses(function.has(Resumable.STRICT_BY_DEFAULT));
      String subject = "input of \"" + resumable.name + "\"";
      I value = StoredValue.decode(subject, resumable.inputCodec, new Stored(input, ""), refuses);
      R result = resumable.body.run(this, value);
      checkReturn();
      return result;
    } finally {
      hasEnded = true;
    }
  }

  @Override
  public String key() {
    return text(function, "key");
  }

  @Override
  public String scope() {
    return text(function, "scope");
  }

  @Override
  public JsonObject start(Step<?> step) {
    JsonObject arguments = arguments();
    arguments.add("resumable", function.get("id"));
    return arguments;
  }

  @Override
  public void checkLease() {
    if (claim != null) {
      claim.checkLease();
    }
  }

  @Override
  public LateWrites lateWrites() {
    return claim == null ? LateWrites.OF_RESUMERS : claim.lateWrites();
  }

  @Override
  public StoredValue.Refuse refuses() {
    return refuses;
  }

  private synchronized JsonObject arguments() {
    var names = new JsonArray();
    done.forEach(names::add);
    JsonObject arguments = function.deepCopy();
    arguments.add("done", names);
    return arguments;
  }

  @Override
  public <T, X extends Exception, E extends Exception> T track(String name, Action<T, X, E> step)
      throws X, E {
    enter(name);
    try {
      T result = step.run();
      leave(name, null);
      return result;
    } catch (Throwable e) {
      leave(name, e);
      throw e;
    }
  }

  private synchronized void enter(String name) {
    if (hasResult) {
      Session.LOG.log(
          Level.ERROR,
          "step \"%s\" did not run and will not be resumed: function %s had returned"
              .formatted(name, text(function, "id")));
    }
    if (isStepRunning || hasEnded) {
      var error =
          new IllegalStateException(
              "step \"%s\" cannot start %s: run steps one at a time, inside the function"
                  .formatted(
                      name,
                      hasEnded ? "after its function has ended" : "while another is running"));
      failures.putIfAbsent(name, error);
      throw error;
    }
    // A retried transaction repeats only steps that have failed or returned.
    if (!failures.isEmpty() && !failures.containsKey(name) && !done.contains(name)) {
      Throwable error = firstFailure();
      throw Step.unchecked(swallowed, error);
    }
    isStepRunning = true;
  }

  private synchronized void leave(String name, Throwable error) {
    isStepRunning = false;
    if (error == null) {
      failures.remove(name);
      done.add(name);
    } else {
      failures.put(name, error);
    }
  }

  private synchronized void checkReturn() throws Exception {
    hasEnded = true;
    if (isStepRunning) {
      throw new IllegalStateException("the function returned while a step was running");
    }
    if (!failures.isEmpty()) {
      Throwable error = firstFailure();
      throw error instanceof Exception e ? e : Step.unchecked(swallowed, error);
    }
    hasResult = true;
  }

  private Throwable firstFailure() {
    swallowed = failures.keySet().iterator().next();
    return failures.get(swallowed);
  }
}
