package io.claimlock;

import static io.claimlock.Sql.text;
import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.Objects.requireNonNull;

import com.google.gson.JsonObject;
import io.claimlock.StepCodec.Stored;
import java.time.Duration;

/** One use of {@code once} or {@code callOnce}. docs/internals/step-protocol.md specifies the protocol. */
abstract class Step<T> {
  final String name;
  final Claim claim;
  final StepCodec<T> codec;
  String reference;

  /** The first parameter of the step's statements. */
  String arguments;

  Step(Claim claim, String name, StepCodec<T> codec) {
    this.claim = claim;
    this.name = name;
    this.codec = codec;
  }

  /** Registers the step as unresolved, and returns the arguments that all steps have. */
  final JsonObject start(Duration idleTimeout) {
    String attempt = claim.steps.start(this);
    requireNonNull(codec, "a step requires a codec");
    reference = claim.referenceOf(requireNonNull(name, "a step requires a name"));
    JsonObject step = claim.describe(idleTimeout);
    step.addProperty("id", reference);
    step.addProperty("name", name);
    step.addProperty("attempt", attempt);
    return step;
  }

  final Stored encode(T value) {
    Stored stored = codec.encoder().apply(value);
    // The driver would replace the character, so a replay would differ.
    if (!UTF_8.newEncoder().canEncode(stored.json())) {
      throw new IllegalStateException("the result of \"" + name + "\" has an unpaired surrogate");
    }
    return stored;
  }

  final T resolve(JsonObject reply) {
    T result = codec.decoder().apply(new Stored(text(reply, "result"), text(reply, "types")));
    claim.steps.resolve(this);
    return result;
  }

  final void checkLease() {
    claim.steps.checkOpen();
    if (!claim.renewer.clock.isHeld()) {
      claim.checkHeld();
      throw new LeaseLostException(
          LeaseLostException.Reason.COMPLETED, "the claim is already completed");
    }
  }

  /** Keeps a no-effect error from freeing the claim or an enclosing step. */
  final void confine(Throwable error) {
    if (error instanceof NoEffectException noEffect) {
      noEffect.frees(this);
    }
  }
}
