package io.claimlock;

import static com.google.protobuf.ByteString.copyFromUtf8;

import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import com.google.protobuf.ByteString;
import io.claimlock.StepCodec.Stored;
import io.claimlock.v1.StoredResponse;
import java.lang.System.Logger.Level;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.function.Supplier;

/**
 * Detects stored JSON that decodes to another value than was stored, by encoding that value again.
 * Members that only the new JSON has are ignored, so that optional ones can be added.
 */
final class StoredValue<T> {
  private static final Set<String> EMPTY = Set.of("null", "[]", "{}");

  /** Other values that an encoder might leave out. */
  private static final Set<String> DEFAULTS = Set.of("false", "0", "\"\"");

  /** Which differences are errors. The others are logged. */
  enum Refuse {
    CHANGES,
    /** A stored member is dropped, and the same object lacks a declared one. */
    RENAMES,
    NOTHING
  }

  private final StepCodec<T> codec;
  private final JsonElement stored;
  private final JsonElement kept;
  private final boolean onlyRenames;

  private StoredValue(StepCodec<T> codec, String stored, String kept, boolean onlyRenames) {
    this.codec = codec;
    this.stored = JsonParser.parseString(stored);
    this.kept = JsonParser.parseString(kept);
    this.onlyRenames = onlyRenames;
  }

  static <T> T decode(String subject, StepCodec<T> codec, Stored stored, Refuse refuse) {
    T value = codec.decoder().apply(stored);
    String path = changedMember(codec, stored.json(), () -> value, false);
    if (path == null) {
      return value;
    }
    String message =
        ErrorText.escape(
            "the stored %s has the member %s, which decoding loses or changes"
                .formatted(subject, path));
    if (refuse == Refuse.CHANGES) {
      throw new IllegalStateException(
          message + ": read every stored member, or allow the loss with Resumable.strict(false)");
    } else if (refuse == Refuse.RENAMES) {
      refuseRename(subject, changedMember(codec, stored.json(), () -> value, true));
    }
    Session.LOG.log(Level.WARNING, message);
    return value;
  }

  /** Decodes a key's result, and refuses JSON with a renamed member. */
  static <T> T replay(Codec<T> codec, StoredResponse response) {
    T value = codec.decoder().apply(response);
    ByteString body = response.getBody();
    if (!body.isEmpty() && (body.byteAt(0) == '{' || body.byteAt(0) == '[')) {
      StepCodec<T> json =
          StepCodec.json(
              result -> codec.encoder().apply(result).getBody().toStringUtf8(),
              text ->
                  codec.decoder().apply(response.toBuilder().setBody(copyFromUtf8(text)).build()));
      // A second copy, because encoding consumes a stream.
      Supplier<T> copy = () -> codec.decoder().apply(response);
      refuseRename("result", changedMember(json, body.toStringUtf8(), copy, true));
    }
    return value;
  }

  private static void refuseRename(String subject, String path) {
    if (path != null) {
      throw new IllegalStateException(
          ErrorText.escape(
              "the stored %s has the member %s, which its type lacks, and lacks a member of that type"
                      .formatted(subject, path)
                  + ": if it was renamed, also read the old name, as with @JsonAlias"));
    }
  }

  private static <T> String changedMember(
      StepCodec<T> codec, String json, Supplier<T> value, boolean onlyRenames) {
    try {
      String again = codec.encoder().apply(value.get()).json();
      if (again.equals(json)) {
        return null;
      }
      var comparison = new StoredValue<>(codec, json, again, onlyRenames);
      return comparison.changed(comparison.stored, comparison.kept, "$");
    } catch (RuntimeException e) {
      // A codec need not be able to encode everything that it decodes.
      Session.LOG.log(Level.DEBUG, "cannot compare a decoded value with its JSON", e);
      return null;
    }
  }

  private String changed(JsonElement before, JsonElement after, String path) {
    if (before instanceof JsonObject members && after instanceof JsonObject keptMembers) {
      return changedIn(members, keptMembers, path);
    }
    if (before instanceof JsonArray items
        && after instanceof JsonArray keptItems
        && items.size() == keptItems.size()) {
      return changedIn(items.asList(), keptItems.asList(), path);
    }
    boolean isSame =
        (isNumber(before) && isNumber(after))
            ? before.getAsBigDecimal().compareTo(after.getAsBigDecimal()) == 0
            : before.equals(after) || (isIn(EMPTY, before) && isIn(EMPTY, after));
    return isSame || onlyRenames ? null : path;
  }

  private String changedIn(JsonObject before, JsonObject after, String parent) {
    boolean mayDrop = onlyRenames && before.keySet().containsAll(after.keySet());
    for (String name : List.copyOf(before.keySet())) {
      JsonElement member = before.get(name);
      String path = parent + "." + name;
      if (after.has(name)) {
        String found = changed(member, after.get(name), path);
        if (found != null) {
          return found;
        }
      } else if (!mayDrop
          && !isIn(EMPTY, member)
          && !isIn(DEFAULTS, member)
          && !isRead(before, name)) {
        return path;
      }
    }
    return null;
  }

  private String changedIn(List<JsonElement> before, List<JsonElement> after, String parent) {
    for (int i = 0; i < before.size(); i++) {
      JsonElement item = before.get(i);
      String found = changed(item, after.get(i), parent + "[" + i + "]");
      // A set has no order.
      if (found != null && after.stream().allMatch(other -> changed(item, other, parent) != null)) {
        return found;
      }
    }
    return null;
  }

  /** Whether decoding depends on a member that encoding omits, as it does on an alias. */
  private boolean isRead(JsonObject owner, String name) {
    JsonElement member = owner.remove(name);
    JsonElement without;
    try {
      without = roundTrip();
    } catch (RuntimeException e) {
      return true;
    } finally {
      owner.add(name, member);
    }
    return differs(kept, without, roundTrip());
  }

  private JsonElement roundTrip() {
    T value = codec.decoder().apply(new Stored(stored.toString(), ""));
    return JsonParser.parseString(codec.encoder().apply(value).json());
  }

  /** Ignores the parts that also differ in a repeated decoding, such as a random default. */
  private static boolean differs(JsonElement value, JsonElement other, JsonElement repeated) {
    if (value.equals(repeated)) {
      return !value.equals(other);
    }
    Map<String, JsonElement> others = children(other);
    Map<String, JsonElement> repeats = children(repeated);
    return children(value).entrySet().stream()
        .anyMatch(it -> differs(it.getValue(), others.get(it.getKey()), repeats.get(it.getKey())));
  }

  private static Map<String, JsonElement> children(JsonElement value) {
    var children = new HashMap<String, JsonElement>();
    if (value instanceof JsonObject members) {
      children.putAll(members.asMap());
    } else if (value instanceof JsonArray items) {
      items.forEach(item -> children.put(String.valueOf(children.size()), item));
    }
    return children;
  }

  private static boolean isNumber(JsonElement value) {
    return value.isJsonPrimitive() && value.getAsJsonPrimitive().isNumber();
  }

  private static boolean isIn(Set<String> texts, JsonElement value) {
    return texts.contains(value.toString());
  }
}
