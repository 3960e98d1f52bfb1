package io.claimlock;

import com.google.gson.JsonParser;
import com.google.gson.JsonPrimitive;
import java.util.function.Function;

/**
 * Converts the result of {@code once} or {@code callOnce}. Unlike a {@link Codec}, it always stores
 * JSON, which operators and other languages also read and write.
 */
public record StepCodec<T>(Function<T, Stored> encoder, Function<Stored, T> decoder) {
  /**
   * A stored result.
   *
   * @param json at most 64 KiB
   * @param types what the JSON would lose, or empty. Ignore a value that another codec wrote.
   */
  public record Stored(String json, String types) {}

  /** Stores a string or null. */
  public static final StepCodec<String> TEXT =
      json(
          text -> new JsonPrimitive(text).toString(),
          json -> JsonParser.parseString(json).getAsJsonPrimitive().getAsString());

  /** Stores an integer, such as a row's ID, or null. */
  public static final StepCodec<Long> LONG = json(Object::toString, Long::valueOf);

  /** Uses your JSON library. A null result is stored without calling either function. */
  public static <T> StepCodec<T> json(Function<T, String> write, Function<String, T> read) {
    return new StepCodec<>(
        value -> new Stored(value == null ? "null" : write.apply(value), ""),
        stored -> {
          String json = stored.json().strip();
          return json.equals("null") ? null : read.apply(json);
        });
  }
}
