package io.claimlock.spring.web;

import static java.nio.charset.StandardCharsets.UTF_8;

import io.claimlock.CallException;
import io.claimlock.Claim;
import io.claimlock.ClaimOptions;
import io.claimlock.ClaimResult;
import io.claimlock.Claimlock;
import io.claimlock.LeaseLostException;
import io.claimlock.SpringTransaction;
import io.claimlock.spring.web.IdempotencyListener.Event;
import io.claimlock.v1.StoredResponse;
import jakarta.servlet.DispatcherType;
import jakarta.servlet.FilterChain;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletRequest;
import jakarta.servlet.http.HttpFilter;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.lang.System.Logger.Level;
import java.util.Collections;
import java.util.EnumSet;
import java.util.Objects;
import java.util.Optional;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.core.Ordered;
import org.springframework.http.server.PathContainer;
import org.springframework.http.server.RequestPath;
import org.springframework.util.ClassUtils;
import org.springframework.web.util.ServletRequestPathUtils;
import org.springframework.web.util.UriUtils;

/**
 * Runs each request once per {@code Idempotency-Key} and user, and replays its response to retries.
 * Register it with {@link #registration}.
 */
public final class IdempotencyFilter extends HttpFilter {
  static final System.Logger LOG = System.getLogger("io.claimlock");
  private static final String EXECUTION = Execution.class.getName();
  private static final boolean HAS_MVC =
      ClassUtils.isPresent(
          "org.springframework.web.servlet.DispatcherServlet",
          IdempotencyFilter.class.getClassLoader());

  final transient Claimlock client;
  final transient IdempotencyOptions options;
  private final transient CircuitBreaker breaker;
  private transient volatile Router router;

  private IdempotencyFilter(Claimlock client, IdempotencyOptions options) {
    this.client = client;
    this.options = options;
    breaker = new CircuitBreaker(client);
  }

  /** A bean that runs the filter last, and so after Spring Security, also for async requests. */
  public static FilterRegistrationBean<IdempotencyFilter> registration(
      Claimlock client, IdempotencyOptions options) {
    var registration = new FilterRegistrationBean<>(new IdempotencyFilter(client, options));
    registration.setOrder(Ordered.LOWEST_PRECEDENCE);
    // Filter beans without an order have the same precedence, and may check credentials.
    registration.setMatchAfter(true);
    registration.setDispatcherTypes(EnumSet.of(DispatcherType.REQUEST, DispatcherType.ASYNC));
    return registration;
  }

  /** The request's claim, unless it runs unprotected. Leave completing it to the filter. */
  public static Optional<Claim> claim(ServletRequest request) {
    return Optional.ofNullable((Execution) request.getAttribute(EXECUTION)).map(e -> e.claim);
  }

  /** The request's claim, for work that must not run unprotected, such as {@code once}. */
  public static Claim requireClaim(ServletRequest request) {
    Optional<Claim> claim = claim(request);
    if (claim.isEmpty()) {
      throw new IllegalStateException(
          "the request has no claim: the idempotency filter failed open,"
              + " the request has no key, or its path or method is not protected");
    }
    return claim.get();
  }

  @Override
  protected void doFilter(
      HttpServletRequest request, HttpServletResponse response, FilterChain chain)
      throws IOException, ServletException {
    var running = (Execution) request.getAttribute(EXECUTION);
    if (request.getDispatcherType() != DispatcherType.REQUEST) {
      if (running != null && running.filter == this) {
        running.dispatch(request, response, chain);
      } else {
        chain.doFilter(request, response);
      }
      return;
    }
    try {
      boolean hasKey = request.getHeader("Idempotency-Key") != null;
      boolean applies = options.appliesTo(request.getMethod(), hasKey) && matchesPath(request);
      if (applies && HAS_MVC) {
        router(request).addCorsHeaders(request, response);
      }
      String key = applies ? keyOf(request) : null;
      if (key == null) {
        chain.doFilter(request, response);
        return;
      }
      Object owner = options.scope == null ? null : options.scope.apply(request);
      String scope = options.scope == null ? "" : RequestIdentity.scope(owner);
      if (running == null) {
        protect(request, response, chain, key, scope, Issuer.of(request.getUserPrincipal(), owner));
      } else {
        join(running, request, key, scope);
        chain.doFilter(request, response);
      }
    } catch (Rejection rejection) {
      if (running != null) {
        running.reject();
      }
      Responses.send(response, problem(request, rejection));
    }
  }

  /** Returns null if the request is not to be protected. */
  private String keyOf(HttpServletRequest request) throws Rejection {
    String key = RequestIdentity.key(Collections.list(request.getHeaders("Idempotency-Key")));
    if (key == null && options.isKeyRequired) {
      throw new Rejection(Problem.KEY_MISSING);
    }
    return key;
  }

  /**
   * Matches every form of the path that may be routed, because a miss would turn protection off.
   */
  private boolean matchesPath(HttpServletRequest request) {
    if (options.paths.isEmpty()) {
      return true;
    }
    var cached = (RequestPath) request.getAttribute(ServletRequestPathUtils.PATH_ATTRIBUTE);
    var inServlet = ServletRequestPathUtils.parseAndCache(request).pathWithinApplication();
    boolean isRouted = matchesPath(inServlet) || (HAS_MVC && router(request).matches(request));
    ServletRequestPathUtils.setParsedRequestPath(cached, request);
    if (isRouted) {
      return true;
    }
    var inContext =
        RequestPath.parse(request.getRequestURI(), request.getContextPath())
            .pathWithinApplication();
    String normalized = request.getServletPath() + Objects.toString(request.getPathInfo(), "");
    var inContainer = PathContainer.parsePath(UriUtils.encodePath(normalized, UTF_8));
    return matchesPath(inContext) || matchesPath(inContainer);
  }

  private boolean matchesPath(PathContainer path) {
    return options.paths.stream().anyMatch(pattern -> pattern.matches(path));
  }

  /** Created on first use, because filters are initialized before Spring MVC's beans. */
  private Router router(HttpServletRequest request) {
    if (router == null) {
      router = new Router(request.getServletContext(), options.paths);
    }
    return router;
  }

  private void protect(
      HttpServletRequest original,
      HttpServletResponse response,
      FilterChain chain,
      String key,
      String scope,
      String issuer)
      throws IOException, ServletException, Rejection {
    if (SpringTransaction.isOpen()) {
      throw Rejection.misconfigured(
          "the idempotency filter runs inside a transaction, so it would store responses"
              + " before the commit; put @Transactional on the handler instead");
    }
    var content = new RequestContent(original, options.maxBody);
    var request = content.body == null ? original : new BufferedRequest(original, content.body);
    ClaimOptions named =
        options.claim.apply(
            ClaimOptions.key(key)
                .scope(scope)
                .operation(RequestIdentity.operation(request))
                .onLeaseOver(options.onLeaseOver));
    ClaimOptions claimOptions = content.describe(named);
    ClaimResult result = tryClaim(request, claimOptions, options.failsOpen);
    if (result instanceof ClaimResult.Mismatch other
        && !other.operation().equals(RequestIdentity.operation(request))) {
      ClaimResult redirect = tryClaim(request, Redirects.key(claimOptions, key, request), false);
      result = Redirects.isFound(redirect) ? redirect : result;
    }
    if (result instanceof ClaimResult.Mismatch && content.isMultipartForm()) {
      claimOptions = content.describeBytes(named);
      // The key is known to be in use, so the handler must not run unprotected.
      result = tryClaim(request, claimOptions, false);
    }
    switch (result) {
      case null -> chain.doFilter(request, response);
      case Claim claim -> {
        claim.setIssuer(issuer);
        var execution = new Execution(this, request, response, claim, claimOptions, scope, issuer);
        request.setAttribute(EXECUTION, execution);
        notify(Event.CLAIMED, request, null);
        execution.start(chain);
      }
      case ClaimResult.Replay replay -> Responses.send(response, replay(request, replay, issuer));
      case ClaimResult.InFlight inFlight -> {
        notify(Event.CONFLICT, request, null);
        throw new Rejection(Problem.IN_FLIGHT, inFlight.retryAfter(), null);
      }
      case ClaimResult.Mismatch _ -> {
        notify(Event.MISMATCH, request, null);
        throw new Rejection(Problem.MISMATCH);
      }
      case ClaimResult.Uncertain _ -> {
        notify(Event.CONFLICT, request, null);
        throw new Rejection(Problem.UNCERTAIN);
      }
    }
  }

  /** Returns null to fail open. */
  private ClaimResult tryClaim(HttpServletRequest request, ClaimOptions claim, boolean failOpen)
      throws Rejection {
    try {
      return failOpen ? breaker.call(() -> client.claimOrShed(claim)) : client.claimOrShed(claim);
    } catch (LeaseLostException e) {
      throw new Rejection(Problem.LOST);
    } catch (CallException e) {
      rejectUnlessOpen(request, e, failOpen);
      return null;
    }
  }

  /** Applies this filter's stricter options to the claim of an outer one. */
  private void join(Execution outer, HttpServletRequest request, String key, String scope)
      throws Rejection {
    if (!outer.claim.key().equals(key) || !outer.scope.equals(scope)) {
      // The outer filter replays first, so it could send one user's response to another.
      throw Rejection.misconfigured("nested idempotency filters must use the same scope");
    }
    try {
      outer.join(options);
    } catch (LeaseLostException e) {
      throw new Rejection(Problem.LOST);
    } catch (CallException e) {
      rejectUnlessOpen(request, e, outer.failsOpen);
    }
  }

  private void rejectUnlessOpen(HttpServletRequest request, CallException e, boolean failOpen)
      throws Rejection {
    if (failOpen && e.isOutage() && !e.isOverload()) {
      notify(Event.STORE_ERROR, request, e);
      return;
    }
    Problem problem =
        switch (e.kind()) {
          case RESPONSE_LOST -> Problem.RESPONSE_GONE;
          case QUOTA -> Problem.QUOTA;
          case INVALID, UNAUTHENTICATED, FORBIDDEN, UNIMPLEMENTED, SEALING_KEY_GONE ->
              Problem.MISCONFIGURED;
          default -> Problem.UNAVAILABLE;
        };
    throw new Rejection(problem, e);
  }

  StoredResponse replay(HttpServletRequest request, ClaimResult.Replay replay, String issuer)
      throws Rejection {
    StoredResponse stored = replay.response().orElse(null);
    if (stored != null && Issuer.differs(issuer, stored)) {
      notify(Event.MISMATCH, request, null);
      throw new Rejection(Problem.MISMATCH);
    }
    if (stored != null && stored.getStatus() == 0) {
      String reference = stored.getBody().toStringUtf8();
      stored = options.restore == null ? null : options.restore.apply(reference);
    }
    if (stored == null) {
      throw new Rejection(Problem.RESPONSE_GONE);
    }
    notify(Event.REPLAYED, request, null);
    return Responses.toReplay(stored, Collections.list(request.getHeaders("Accept-Encoding")));
  }

  StoredResponse problem(HttpServletRequest request, Rejection rejection) {
    if (rejection.getCause() != null) {
      notify(Event.STORE_ERROR, request, rejection.getCause());
    }
    return Responses.toProblem(rejection, options.problemBody);
  }

  void notify(Event event, HttpServletRequest request, Throwable cause) {
    if (cause != null) {
      LOG.log(Level.WARNING, "idempotency filter: {0}", cause.toString());
      runHook(() -> options.onError.accept(cause, request));
    }
    runHook(() -> options.listener.on(event, request));
  }

  private static void runHook(Runnable hook) {
    try {
      hook.run();
    } catch (RuntimeException e) {
      LOG.log(Level.WARNING, "idempotency listener failed", e);
    }
  }
}
