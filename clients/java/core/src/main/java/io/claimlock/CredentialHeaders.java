package io.claimlock;

import io.claimlock.v1.StoredResponse;
import java.util.Locale;
import java.util.Set;

/**
 * The response headers that only the first caller receives: they are neither stored nor replayed.
 */
public final class CredentialHeaders {
  private static final Set<String> NAMES =
      Set.of(
          "authentication-info",
          "authorization",
          "proxy-authentication-info",
          "set-cookie",
          "set-cookie2",
          "x-auth-token");

  private CredentialHeaders() {}

  public static boolean contains(String name) {
    return NAMES.contains(name.toLowerCase(Locale.ROOT));
  }

  static StoredResponse remove(StoredResponse response) {
    var kept = response.getHeadersList().stream().filter(h -> !contains(h.getName())).toList();
    return response.toBuilder().clearHeaders().addAllHeaders(kept).build();
  }
}
