package io.claimlock.spring.web;

import io.claimlock.ClaimOptions;
import io.claimlock.OnLeaseOver;
import io.claimlock.v1.StoredResponse;
import jakarta.servlet.http.HttpServletRequest;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.Locale;
import java.util.Objects;
import java.util.Set;
import java.util.function.BiConsumer;
import java.util.function.Function;
import java.util.function.IntPredicate;
import java.util.function.UnaryOperator;
import org.springframework.web.util.pattern.PathPattern;
import org.springframework.web.util.pattern.PathPatternParser;

/** The options of an {@link IdempotencyFilter}. Do not change them once it is in use. */
public final class IdempotencyOptions {
  /** A bean of this type customizes the auto-configured filter. */
  @FunctionalInterface
  public interface Customizer {
    void customize(IdempotencyOptions options);
  }

  private static final Set<String> READS = Set.of("GET", "HEAD", "OPTIONS", "TRACE");

  final OnLeaseOver onLeaseOver;
  List<PathPattern> paths = List.of();

  /** Null unless they are listed. */
  Set<String> methods;

  Function<HttpServletRequest, ?> scope =
      request -> RequestIdentity.user(request.getUserPrincipal());
  boolean isKeyRequired = true;
  boolean failsOpen;
  int maxBody = 8 * 1024 * 1024;
  Function<ClaimOptions, ClaimOptions> claim = Function.identity();
  Duration responseRetention;
  Duration lateResponseTimeout = Duration.ofMinutes(5);
  IntPredicate storedStatuses;
  Function<StoredResponse, String> storeAs;
  Function<String, StoredResponse> restore;
  Function<Problem, String> problemBody;
  IdempotencyListener listener = (event, request) -> {};
  BiConsumer<Throwable, HttpServletRequest> onError = (error, request) -> {};

  /** The policy has no default, because only you know whether a handler is safe to repeat. */
  public IdempotencyOptions(OnLeaseOver onLeaseOver) {
    this.onLeaseOver = Objects.requireNonNull(onLeaseOver, "onLeaseOver");
  }

  /**
   * The paths to protect, as in {@code @PostMapping}, with or without the servlet path. Default:
   * all.
   */
  public IdempotencyOptions paths(String... patterns) {
    var parser = PathPatternParser.defaultInstance;
    paths = Arrays.stream(patterns).map(parser::initFullPathPattern).map(parser::parse).toList();
    return this;
  }

  /** The HTTP methods to protect. Default: POST, PATCH, and any other write that has a key. */
  public IdempotencyOptions methods(String... methods) {
    this.methods = Set.copyOf(Arrays.stream(methods).map(m -> m.toUpperCase(Locale.ROOT)).toList());
    return this;
  }

  /** Returns who owns the key: a string, integer or UUID. Default: the principal's name. */
  public IdempotencyOptions scope(Function<HttpServletRequest, ?> scope) {
    this.scope = Objects.requireNonNull(scope, "scope");
    return this;
  }

  /** All callers share one key space, so anyone who knows a key can receive its response. */
  public IdempotencyOptions shared() {
    scope = null;
    return this;
  }

  /** If false, requests without a key run unprotected. Default: they receive 400. */
  public IdempotencyOptions keyRequired(boolean required) {
    isKeyRequired = required;
    return this;
  }

  /** If true, requests run unprotected during an outage. Default: they receive 503. */
  public IdempotencyOptions failOpen(boolean failOpen) {
    failsOpen = failOpen;
    return this;
  }

  /** The largest request body to buffer, in bytes, except for multipart forms. Default: 8 MiB. */
  public IdempotencyOptions maxBody(int bytes) {
    maxBody = bytes;
    return this;
  }

  /** Adjusts each claim: its lease, wait, retention or holder. */
  public IdempotencyOptions claim(UnaryOperator<ClaimOptions> customizer) {
    claim = claim.andThen(customizer);
    return this;
  }

  /** A shorter retention for responses, for example if they contain personal data. */
  public IdempotencyOptions responseRetention(Duration retention) {
    responseRetention = retention;
    return this;
  }

  /** How long to wait for a handler after an async timeout. Default: 5 minutes. */
  public IdempotencyOptions lateResponseTimeout(Duration timeout) {
    lateResponseTimeout = Objects.requireNonNull(timeout, "timeout");
    return this;
  }

  /** The statuses to store. Default: 200 to 499, except 408, 409, 425 and 429. */
  public IdempotencyOptions storedStatuses(IntPredicate statuses) {
    storedStatuses = statuses;
    return this;
  }

  /**
   * Stores a reference, such as an order ID, instead of the response.
   *
   * @param storeAs returns the reference as JSON; the body that it receives is empty if over 1 MiB
   * @param restore rebuilds the response, or returns null if that is no longer possible
   */
  public IdempotencyOptions reference(
      Function<StoredResponse, String> storeAs, Function<String, StoredResponse> restore) {
    this.storeAs = storeAs;
    this.restore = restore;
    return this;
  }

  /** Returns the JSON to send instead of the default {@code application/problem+json} body. */
  public IdempotencyOptions problemBody(Function<Problem, String> body) {
    problemBody = body;
    return this;
  }

  /**
   * Receives the error behind each {@code STORE_ERROR} and {@code LOST} event, such as a {@link
   * io.claimlock.CallPendingException}. Its exceptions are logged and ignored.
   */
  public IdempotencyOptions onError(BiConsumer<Throwable, HttpServletRequest> hook) {
    onError = Objects.requireNonNull(hook, "hook");
    return this;
  }

  public IdempotencyOptions listener(IdempotencyListener listener) {
    this.listener = listener;
    return this;
  }

  boolean appliesTo(String method, boolean hasKey) {
    if (methods != null) {
      return methods.contains(method);
    }
    return hasKey ? !READS.contains(method) : method.equals("POST") || method.equals("PATCH");
  }
}
