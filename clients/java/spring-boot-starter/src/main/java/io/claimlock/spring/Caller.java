package io.claimlock.spring;

import java.security.Principal;
import java.util.Map;
import java.util.Objects;
import java.util.stream.Stream;
import org.springframework.security.authentication.AnonymousAuthenticationToken;
import org.springframework.security.core.context.SecurityContextHolder;
import org.springframework.security.oauth2.core.ClaimAccessor;
import org.springframework.security.oauth2.core.OAuth2AuthenticatedPrincipal;
import org.springframework.util.Assert;
import org.springframework.util.ClassUtils;

/** The user whom Spring Security authenticated on this thread, and the root of all expressions. */
final class Caller {
  static final boolean HAS_SECURITY = isPresent("org.springframework.security.core.Authentication");
  private static final boolean HAS_OAUTH =
      isPresent("org.springframework.security.oauth2.core.ClaimAccessor");

  public Object getPrincipal() {
    var authentication = SecurityContextHolder.getContext().getAuthentication();
    Assert.state(
        authentication != null && !(authentication instanceof AnonymousAuthenticationToken),
        "the caller is not authenticated");
    return authentication.getPrincipal();
  }

  public Object getAuthentication() {
    Object user = getPrincipal();
    var authentication = SecurityContextHolder.getContext().getAuthentication();
    // Spring Security falls back to toString, which can differ for each retry.
    Assert.state(
        user instanceof Principal
            || !user.toString().equals(authentication.getName())
            || Template.isId(user.getClass()),
        "the principal has no name; select its ID, as in #{principal.id}");
    return authentication;
  }

  /**
   * The issuer of the caller's token if the text contains the caller's name, which is unique only
   * within that issuer. Otherwise empty: users of several issuers may share a merchant's scope.
   */
  static String issuerIfNamedIn(String text) {
    var authentication = HAS_OAUTH ? SecurityContextHolder.getContext().getAuthentication() : null;
    if (authentication == null) {
      return "";
    }
    Map<String, Object> claims = Map.of();
    if (authentication.getPrincipal() instanceof ClaimAccessor token) {
      claims = token.getClaims();
    } else if (authentication.getPrincipal() instanceof OAuth2AuthenticatedPrincipal user) {
      claims = user.getAttributes();
    } else if (authentication.getCredentials() instanceof ClaimAccessor token) {
      claims = token.getClaims();
    }
    boolean isNamed =
        Stream.of(authentication.getName(), claims.get("sub"))
            .anyMatch(name -> name != null && text.contains(name.toString()));
    return isNamed ? Objects.toString(claims.get("iss"), "none") : "";
  }

  private static boolean isPresent(String name) {
    return ClassUtils.isPresent(name, Caller.class.getClassLoader());
  }
}
