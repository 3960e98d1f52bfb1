package io.claimlock;

import static io.claimlock.Sql.text;
import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.Objects.requireNonNull;

import com.google.gson.JsonObject;
import io.claimlock.StepCodec.Stored;
import java.lang.System.Logger.Level;
import java.time.Duration;

/**
 * One use of {@code once}, {@code callOnce} or {@code run}. docs/internals/step-protocol.md
 * specifies the protocol.
 */
abstract class Step<T> {
  final String name;
  final StepContext context;
  final StepCodec<T> codec;
  String reference;

  /** The first parameter of the step's statements. */
  String arguments;

  Step(StepContext context, String name, StepCodec<T> codec) {
    this.context = context;
    this.name = name;
    this.codec = codec;
  }

  /** Registers the step as unresolved, and returns the arguments that all steps have. */
  final JsonObject start(Duration idleTimeout) {
    JsonObject step = context.start(this);
    requireNonNull(codec, "a step requires a codec");
    reference =
        Claim.referenceOf(text(step, "claim"), requireNonNull(name, "a step requires a name"));
    step.addProperty("id", reference);
    step.addProperty("name", name);
    if (idleTimeout != null) {
      step.addProperty("idle_timeout_ms", idleTimeout.toMillis());
    }
    return step;
  }

  final T resolve(JsonObject reply) {
    T result = decode(new Stored(text(reply, "result"), text(reply, "types")));
    context.resolve(this);
    return result;
  }

  final T decode(Stored stored) {
    return StoredValue.decode("result of \"" + name + "\"", codec, stored, refuses());
  }

  StoredValue.Refuse refuses() {
    return context.refuses();
  }

  /** Encodes the result of a step, and checks that it can be decoded, which every replay needs. */
  static <T> Stored encode(String name, StepCodec<T> codec, T value) {
    Stored stored = codec.encoder().apply(value);
    // The driver would replace the character, so a replay would differ.
    if (!UTF_8.newEncoder().canEncode(stored.json())) {
      throw new IllegalStateException("the JSON of \"" + name + "\" has an unpaired surrogate");
    }
    var _ = codec.decoder().apply(stored);
    return stored;
  }

  /** Throwing InterruptedException clears the thread's interrupt flag, so this sets it again. */
  static void restoreInterrupt(Throwable error) {
    if (error instanceof InterruptedException || error.getCause() instanceof InterruptedException) {
      Thread.currentThread().interrupt();
    }
  }

  static RuntimeException unchecked(String name, Throwable error) {
    return error instanceof RuntimeException unchecked
        ? unchecked
        : new IllegalStateException("step \"" + name + "\" failed: " + error, error);
  }

  final CallPendingException pending(String kind, Throwable cause) {
    var pending = new CallPendingException(kind, name, reference, cause);
    Session.LOG.log(Level.WARNING, pending.getMessage(), cause);
    return pending;
  }

  /** Keeps a no-effect error from freeing the claim or an enclosing step. */
  final void confine(Throwable error) {
    if (error instanceof NoEffectException noEffect) {
      noEffect.frees(this);
    }
  }
}
