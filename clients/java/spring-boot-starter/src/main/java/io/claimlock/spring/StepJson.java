package io.claimlock.spring;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.JavaType;
import com.fasterxml.jackson.databind.ObjectMapper;
import io.claimlock.StepCodec;
import io.claimlock.StepCodec.Stored;
import java.io.IOException;
import java.io.OutputStream;
import java.io.UncheckedIOException;
import org.springframework.core.ParameterizedTypeReference;
import org.springframework.util.Assert;
import org.springframework.util.function.ThrowingFunction;

/** Stores a step's result like an {@link Idempotent} method's, but refuses a lossy one. */
public final class StepJson {
  private static final String PREFIX = "java:";

  private StepJson() {}

  public static <T> StepCodec<T> of(Class<T> type) {
    return of(ParameterizedTypeReference.forType(type));
  }

  @SuppressWarnings("unchecked")
  public static <T> StepCodec<T> of(ParameterizedTypeReference<T> reference) {
    JavaType type = ExactJson.MAPPER.constructType(reference.getType());
    return new StepCodec<>(value -> encode(value, type), stored -> (T) decode(stored, type));
  }

  /** Uses the application's mapper as it is, and does not check for loss. */
  public static <T> StepCodec<T> of(Class<T> type, ObjectMapper mapper) {
    return StepCodec.json(
        ThrowingFunction.of(mapper::writeValueAsString),
        ThrowingFunction.of(json -> mapper.readValue(json, type)));
  }

  private static Stored encode(Object value, JavaType type) {
    try {
      var stored = new Stored(ExactJson.MAPPER.writeValueAsString(value), "");
      if (loss(value, stored, type) != null) {
        stored = new Stored(stored.json(), PREFIX + ExactJson.numberTypes(value));
        String loss = loss(value, stored, type);
        Assert.state(loss == null, "result" + loss + "; return a type that JSON restores");
      }
      return stored;
    } catch (IOException e) {
      throw new UncheckedIOException("the step's result cannot be encoded", e);
    }
  }

  private static String loss(Object value, Stored stored, JavaType type) throws IOException {
    Object copy = decode(stored, type);
    // Writing the original has filled the fields that its getters compute lazily.
    ExactJson.MAPPER.writeValue(OutputStream.nullOutputStream(), copy);
    return Values.difference(value, copy, !stored.types().isEmpty());
  }

  private static Object decode(Stored stored, JavaType type) {
    String types = stored.types();
    String numbers = types.startsWith(PREFIX) ? types.substring(PREFIX.length()) : "";
    try {
      return ExactJson.read(stored.json().getBytes(UTF_8), numbers, type);
    } catch (IOException e) {
      throw new UncheckedIOException("the step's result cannot be decoded as " + type, e);
    }
  }
}
