package io.claimlock;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.common.hash.Hashing;
import java.util.regex.Pattern;

/** For adapters that derive a key, scope or lock name from the application's text. */
public final class Names {
  private static final Pattern PLACEHOLDER =
      Pattern.compile(
          "^(None|null|undefined|NaN|<nil>|[Aa]nonymousUser|Optional\\.empty)$"
              + "|\\[object [^\\[\\]]+]|<[^<]* at 0x\\p{XDigit}+>"
              + "|^(?:[a-z]\\w*+\\.){2,}+[A-Z][\\w$]*+@[0-9a-f]{1,8}$");

  private Names() {}

  /** Whether this is a missing user or a whole user object as a string, in any language. */
  public static boolean isPlaceholder(String scope) {
    return PLACEHOLDER.matcher(scope).find();
  }

  /** Replaces text that is not printable ASCII with {@code utf8-sha256:} and its hex digest. */
  public static String toAscii(String text) {
    // Names with unpaired surrogates could share a digest.
    return isPrintableAscii(text) || !UTF_8.newEncoder().canEncode(text) ? text : hash(text);
  }

  /**
   * A lock's name as it is sent. Unlike {@link #toAscii}, leaves control characters to the server.
   */
  static String ofLock(String name) {
    if (name.length() <= 255 && isPrintableAscii(name)) {
      return name;
    }
    // Like protobuf, this turns an unpaired surrogate into a question mark.
    String encoded = new String(name.getBytes(UTF_8), UTF_8);
    boolean isText = encoded.equals(name) && name.chars().noneMatch(Character::isISOControl);
    return isText ? hash(name) : encoded;
  }

  private static boolean isPrintableAscii(String text) {
    return text.chars().allMatch(c -> c >= ' ' && c <= '~');
  }

  private static String hash(String text) {
    return "utf8-sha256:" + Hashing.sha256().hashString(text, UTF_8);
  }
}
