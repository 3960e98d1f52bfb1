package io.claimlock.spring.web;

import io.claimlock.Claim;
import io.claimlock.ClaimOptions;
import io.claimlock.ClaimResult;
import io.claimlock.Claimlock;
import io.claimlock.ClaimlockException;
import io.claimlock.NoEffectException;
import io.claimlock.OnLeaseOver;
import io.claimlock.v1.StoredResponse;
import jakarta.servlet.http.HttpServletRequest;
import java.net.URI;
import java.time.Duration;
import java.util.List;
import java.util.Objects;

/**
 * A 307 or 308 that routes a request to the URL that will handle it. That URL binds the key to
 * another operation, so the redirect is stored under a key of its own, and leads a retry to its
 * replay.
 */
final class Redirects {
  private record Move(URI from, URI to) {
    /** Returns null unless the response has one valid location. */
    static Move of(String url, StoredResponse response) {
      List<String> locations = locations(response);
      try {
        URI from = URI.create(url);
        // URI.resolve drops the last path segment if the reference has no path.
        String to = String.join("", locations);
        to = to.startsWith("?") ? from.getRawPath() + to : to;
        return locations.size() == 1 && !to.isEmpty() ? new Move(from, from.resolve(to)) : null;
      } catch (IllegalArgumentException e) {
        return null;
      }
    }

    boolean keepsQuery() {
      return Objects.equals(from.getQuery(), to.getQuery());
    }

    boolean keepsPath() {
      return from.getPath().equals(to.getPath());
    }
  }

  private Redirects() {}

  /** The URL of a request as its caller sees it. */
  static String url(HttpServletRequest request) {
    String url = request.getRequestURL().toString();
    if (Objects.toString(request.getHeader("X-Forwarded-Proto")).startsWith("https")) {
      url = url.replaceFirst("^http:", "https:");
    }
    return request.getQueryString() == null ? url : url + "?" + request.getQueryString();
  }

  /** True for a 308, and for a 307 that changes only the trailing slash, scheme or host. */
  static boolean isRouting(String url, StoredResponse response) {
    if (response.getStatus() != 307) {
      return response.getStatus() == 308;
    }
    Move move = Move.of(url, response);
    if (move == null || !move.keepsQuery() || move.to.getFragment() != null) {
      return false;
    }
    return move.keepsPath()
        ? !origin(move.from).equalsIgnoreCase(origin(move.to))
        : (move.from.getPath() + "/").equals(move.to.getPath())
            || move.from.getPath().equals(move.to.getPath() + "/");
  }

  /** The claim under which the redirect of a request is stored. */
  static ClaimOptions key(ClaimOptions claim, String key, HttpServletRequest request) {
    String digest = RequestIdentity.sha256(key + "\n" + RequestIdentity.operation(request));
    return claim
        .withKey("redirect:" + digest)
        .token("")
        .onLeaseOver(OnLeaseOver.TAKE_OVER)
        .maxWait(Duration.ZERO);
  }

  static void store(
      Claimlock client, ClaimOptions key, String url, StoredResponse response, Duration retention) {
    Move move = Move.of(url, response);
    if (move == null || (move.keepsPath() && move.keepsQuery())) {
      return;
    }
    var stored =
        StoredResponse.newBuilder()
            .setStatus(response.getStatus())
            .addHeaders(Responses.header("location", locations(response).getFirst()));
    try {
      // Any wait exempts the call from load shedding.
      if (client.claim(key.maxWait(Duration.ofNanos(1))) instanceof Claim claim) {
        try (claim) {
          claim.complete(stored.build(), null, retention);
        }
      }
    } catch (ClaimlockException e) {
      // A retry receives 422, and runs nothing.
    }
  }

  /** Whether claiming {@link #key} found a redirect. Abandons a grant. */
  static boolean isFound(ClaimResult result) {
    if (result instanceof Claim claim) {
      claim.fail(new NoEffectException("no stored redirect"));
    }
    return result instanceof ClaimResult.Replay replay
        && replay.response().filter(r -> r.getStatus() == 307 || r.getStatus() == 308).isPresent();
  }

  private static List<String> locations(StoredResponse response) {
    return Responses.headersOf(response).getOrDefault("Location", List.of());
  }

  private static String origin(URI url) {
    return (url.getScheme() + "://" + url.getAuthority()).replaceFirst(":(80|443)$", "");
  }
}
