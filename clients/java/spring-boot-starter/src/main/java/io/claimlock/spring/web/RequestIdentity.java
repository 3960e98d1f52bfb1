package io.claimlock.spring.web;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.common.base.CharMatcher;
import com.google.common.hash.Hashing;
import io.claimlock.Names;
import jakarta.servlet.http.HttpServletRequest;
import java.math.BigInteger;
import java.security.Principal;
import java.util.List;
import java.util.UUID;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import org.springframework.security.core.AuthenticatedPrincipal;
import org.springframework.security.core.Authentication;
import org.springframework.security.core.userdetails.UserDetails;
import org.springframework.util.ClassUtils;

/**
 * Derives a request's key, scope and operation, exactly as the other languages' middleware does.
 */
final class RequestIdentity {
  private static final int MAX_LENGTH = 255;
  private static final CharMatcher PADDING = CharMatcher.anyOf(" \t");
  private static final Pattern ESCAPE = Pattern.compile("\\\\(.)");
  private static final Pattern BARE_KEY = Pattern.compile("[!-~&&[^\",;\\\\]]+");

  // RFC 8941. The quantifiers are possessive, so that long input cannot overflow the stack.
  private static final String STRING = "\"((?:[ -~&&[^\"\\\\]]|\\\\[\"\\\\])*+)\"";
  private static final String BARE_ITEM =
      STRING
          + "|-?\\d{1,12}\\.\\d{1,3}|-?\\d{1,15}|[A-Za-z*][\\w!#$%&'*+.^`|~:/-]*+"
          + "|:[A-Za-z0-9+/=]*+:|\\?[01]";
  private static final Pattern QUOTED_KEY =
      Pattern.compile(STRING + "(?:; *+[a-z*][a-z0-9_.*-]*+(?:=(?:" + BARE_ITEM + "))?)*+");

  private static final String HASHED = "utf8-sha256:";

  private static final boolean HAS_SECURITY =
      ClassUtils.isPresent(
          "org.springframework.security.core.Authentication",
          RequestIdentity.class.getClassLoader());

  private RequestIdentity() {}

  /** Parses the values of the key header. Returns null if there is none. */
  static String key(List<String> values) throws Rejection {
    if (values.isEmpty()) {
      return null;
    }
    String value = PADDING.trimFrom(values.getFirst());
    Matcher quoted = QUOTED_KEY.matcher(value);
    String key = "";
    if (quoted.matches()) {
      key = ESCAPE.matcher(quoted.group(1)).replaceAll("$1");
    } else if (BARE_KEY.matcher(value).matches()) {
      key = value;
    }
    if (values.size() > 1 || key.isEmpty() || key.length() > MAX_LENGTH) {
      throw new Rejection(Problem.KEY_MALFORMED);
    }
    return key;
  }

  /** The principal's name, or the user object itself if that name is only its string form. */
  static Object user(Principal principal) {
    if (HAS_SECURITY && principal instanceof Authentication authentication) {
      Object user = authentication.getPrincipal();
      boolean hasName =
          user instanceof UserDetails
              || user instanceof AuthenticatedPrincipal
              || user instanceof Principal;
      // Spring Security falls back to toString, which can differ for each retry.
      if (!hasName && String.valueOf(user).equals(principal.getName())) {
        return user;
      }
    }
    return principal == null ? null : principal.getName();
  }

  /** Converts a user ID, and rejects any value that different users could share. */
  static String scope(Object user) throws Rejection {
    if (user instanceof Integer
        || user instanceof Long
        || user instanceof BigInteger
        || user instanceof UUID) {
      return user.toString();
    }
    if (!(user instanceof String text)
        || text.isBlank()
        || Names.isPlaceholder(text)
        || !UTF_8.newEncoder().canEncode(text)) {
      throw Rejection.misconfigured(
          "the request has no user ID to scope its key by: require authentication for this path"
              + " with a principal that has a name, or set a scope function that returns a string, integer or UUID");
    }
    boolean isPrintable = text.chars().allMatch(c -> c >= ' ' && c <= '~');
    return isPrintable && !text.startsWith(HASHED) ? text : HASHED + sha256(text);
  }

  static String operation(HttpServletRequest request) {
    String query = request.getQueryString();
    String target = request.getRequestURI() + (query == null ? "" : "?" + query);
    String operation = request.getMethod() + " " + target;
    return operation.getBytes(UTF_8).length <= MAX_LENGTH
        ? operation
        : request.getMethod() + " sha256:" + sha256(target);
  }

  static String sha256(String text) {
    return Hashing.sha256().hashString(text, UTF_8).toString();
  }
}
