package io.claimlock;

import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import io.claimlock.StepCodec.Stored;
import java.lang.System.Logger.Level;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;

/**
 * Detects stored JSON that decodes to another value than was stored, by encoding that value again.
 * Members that only the new JSON has are ignored, so that optional ones can be added.
 */
final class StoredValue<T> {
  private static final Set<String> EMPTY = Set.of("null", "[]", "{}");

  /** Other values that an encoder might leave out. */
  private static final Set<String> DEFAULTS = Set.of("false", "0", "\"\"");

  private final StepCodec<T> codec;
  private final JsonElement stored;
  private final JsonElement kept;

  private StoredValue(StepCodec<T> codec, String stored, String kept) {
    this.codec = codec;
    this.stored = JsonParser.parseString(stored);
    this.kept = JsonParser.parseString(kept);
  }

  /** If decoding loses or changes a member, this throws in strict mode, and otherwise warns. */
  static <T> T decode(String subject, StepCodec<T> codec, Stored stored, boolean isStrict) {
    T value = codec.decoder().apply(stored);
    String path = changedMember(codec, stored.json(), value);
    if (path != null) {
      String message =
          "the stored %s has the member %s, which decoding loses or changes"
              .formatted(subject, path);
      if (isStrict) {
        throw new IllegalStateException(
            message + ": the code must read every member that it or an older version stores");
      }
      Session.LOG.log(Level.WARNING, message + "; a strict Resumable refuses this");
    }
    return value;
  }

  private static <T> String changedMember(StepCodec<T> codec, String json, T value) {
    try {
      String again = codec.encoder().apply(value).json();
      if (again.equals(json)) {
        return null;
      }
      var comparison = new StoredValue<>(codec, json, again);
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
    return isSame ? null : path;
  }

  private String changedIn(JsonObject before, JsonObject after, String parent) {
    for (String name : List.copyOf(before.keySet())) {
      JsonElement member = before.get(name);
      String path = parent + "." + name;
      if (after.has(name)) {
        String found = changed(member, after.get(name), path);
        if (found != null) {
          return found;
        }
      } else if (!isIn(EMPTY, member) && !isIn(DEFAULTS, member) && !isRead(before, name)) {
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
