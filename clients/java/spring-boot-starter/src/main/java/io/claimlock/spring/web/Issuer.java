package io.claimlock.spring.web;

import io.claimlock.v1.StoredResponse;
import java.lang.reflect.Method;
import java.security.Principal;
import java.util.List;
import java.util.Map;
import java.util.stream.Stream;
import org.springframework.security.core.Authentication;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/**
 * Tells apart users who have the same name at different identity providers. They share a scope,
 * which cannot change without rerunning pending retries, so the response records its issuer.
 */
final class Issuer {
  static final String HEADER = "claimlock-issuer";

  /** Each returns a token's claims or a provider's ID. Their modules are all optional. */
  private static final List<Method> GETTERS =
      Stream.of(
              getter("oauth2.core.ClaimAccessor", "getClaims"),
              getter("oauth2.core.OAuth2AuthenticatedPrincipal", "getAttributes"),
              getter(
                  "oauth2.client.authentication.OAuth2AuthenticationToken",
                  "getAuthorizedClientRegistrationId"),
              getter(
                  "saml2.provider.service.authentication.Saml2AuthenticatedPrincipal",
                  "getRelyingPartyRegistrationId"))
          .flatMap(getter -> getter)
          .toList();

  private Issuer() {}

  /** A digest of the user's issuer, if there are providers and the scope has the user's name. */
  static String of(Principal principal, Object scope) {
    if (GETTERS.isEmpty() || scope == null || !(principal instanceof Authentication user)) {
      return null;
    }
    boolean isNamed = contains(scope, user.getName());
    for (Method getter : GETTERS) {
      for (Object part :
          new Object[] {user.getPrincipal(), user.getCredentials(), user.getDetails(), user}) {
        if (getter.getDeclaringClass().isInstance(part)) {
          Object value = ReflectionUtils.invokeMethod(getter, part);
          Object issuer = value instanceof Map<?, ?> claims ? claims.get("iss") : value;
          if (issuer != null) {
            isNamed |= value instanceof Map<?, ?> claims && contains(scope, claims.get("sub"));
            return isNamed ? RequestIdentity.sha256(issuer.toString()) : null;
          }
        }
      }
    }
    return isNamed ? "none" : null;
  }

  private static boolean contains(Object scope, Object name) {
    return name != null && scope.toString().contains(name.toString());
  }

  static StoredResponse add(String issuer, StoredResponse record) {
    return issuer == null || record == null
        ? record
        : record.toBuilder().addHeaders(Responses.header(HEADER, issuer)).build();
  }

  /** Records of earlier versions and other languages have no issuer, and match any. */
  static boolean differs(String issuer, StoredResponse record) {
    return issuer != null
        && !Responses.headersOf(record).getOrDefault(HEADER, List.of(issuer)).contains(issuer);
  }

  private static Stream<Method> getter(String type, String name) {
    ClassLoader loader = Issuer.class.getClassLoader();
    return Stream.of("org.springframework.security." + type)
        .filter(full -> ClassUtils.isPresent(full, loader))
        .map(full -> ClassUtils.getMethod(ClassUtils.resolveClassName(full, loader), name));
  }
}
