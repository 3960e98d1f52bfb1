package io.claimlock.spring.web;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static org.assertj.core.api.Assertions.assertThat;

import com.fasterxml.jackson.annotation.JsonView;
import io.claimlock.Claimlock;
import io.claimlock.NoEffectException;
import io.claimlock.OnLeaseOver;
import io.claimlock.TestServer;
import jakarta.servlet.http.HttpServletResponse;
import jakarta.servlet.http.HttpSession;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.time.Duration;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.catalina.connector.RequestFacade;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.extension.AfterEachCallback;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.boot.web.servlet.ServletRegistrationBean;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.core.task.support.TaskExecutorAdapter;
import org.springframework.http.HttpStatus;
import org.springframework.http.ResponseEntity;
import org.springframework.util.AntPathMatcher;
import org.springframework.web.HttpRequestHandler;
import org.springframework.web.bind.annotation.ExceptionHandler;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.ResponseStatus;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.context.request.async.DeferredResult;
import org.springframework.web.context.request.async.WebAsyncTask;
import org.springframework.web.context.support.HttpRequestHandlerServlet;
import org.springframework.web.server.ResponseStatusException;
import org.springframework.web.servlet.ModelAndView;
import org.springframework.web.servlet.config.annotation.PathMatchConfigurer;
import org.springframework.web.servlet.config.annotation.WebMvcConfigurer;
import org.springframework.web.servlet.mvc.method.annotation.SseEmitter;

/** Spring MVC's timeouts and path matching must not repeat the work under take-over. */
@Timeout(60)
class MvcTest {
  private static final HttpClient http = HttpClient.newHttpClient();
  private static final AtomicInteger runs = new AtomicInteger();
  private static ConfigurableApplicationContext context;
  private static volatile CompletableFuture<Void> gate;
  private final String key = UUID.randomUUID().toString();

  record Receipt(@JsonView(Receipt.class) int run, @JsonView(Void.class) String secret) {}

  @EnableAutoConfiguration
  @RestController
  static class Application implements WebMvcConfigurer {
    @Override
    @SuppressWarnings("removal") // Applications can still choose the Ant matcher.
    public void configurePathMatch(PathMatchConfigurer paths) {
      var matcher = new AntPathMatcher();
      matcher.setCaseSensitive(false);
      paths.setPathMatcher(matcher);
    }

    @Bean
    FilterRegistrationBean<IdempotencyFilter> impatient(Claimlock client) {
      var options = new IdempotencyOptions(OnLeaseOver.TAKE_OVER).shared().paths("/brief/*");
      options.claim(claim -> claim.maxWait(Duration.ofSeconds(30)).lease(Duration.ofMinutes(2)));
      return IdempotencyFilter.registration(client, options.lateResponseTimeout(Duration.ZERO));
    }

    @Bean
    ServletRegistrationBean<?> rawServlet() {
      var servlet = new ServletRegistrationBean<>(new HttpRequestHandlerServlet(), "/raw");
      servlet.setName("raw");
      return servlet;
    }

    @Bean
    HttpRequestHandler raw() {
      return (request, response) -> pay();
    }

    @PostMapping("/pay")
    Receipt pay() {
      return new Receipt(runs.incrementAndGet(), "s");
    }

    @PostMapping({"/late/{kind}", "/brief/{kind}"})
    @ResponseStatus(HttpStatus.CREATED)
    @JsonView(Receipt.class)
    Object async(@PathVariable String kind) {
      Receipt receipt = pay();
      var work = gate.thenApply(_ -> receipt);
      return receipt.run() > 1
          ? receipt
          : switch (kind) {
            case "callable" -> (Callable<?>) work::join;
            case "interrupted" -> (Callable<?>) new CompletableFuture<>()::get;
            case "queued" ->
                new WebAsyncTask<>(1L, new TaskExecutorAdapter(task -> {}), work::join);
            case "future" -> work;
            case "large" -> work.thenApply(_ -> new byte[2 << 20]);
            case "nested" -> work.thenApply(_ -> ResponseEntity.ok(new SseEmitter()));
            case "view" -> work.thenApply(_ -> new ModelAndView("receipt"));
            case "no-effect" -> failLate(new NoEffectException("no"));
            case "failed" -> failLate(new IllegalStateException());
            case "declined" -> failLate(new ResponseStatusException(HttpStatus.PAYMENT_REQUIRED));
            case "handled" -> failLate(new ArithmeticException());
            case "session" -> failLate(new SecurityException());
            case "wrapped" -> failLate(new IllegalStateException(new TimeoutException()));
            case "recycled" -> work.thenApply(_ -> new RequestFacade(null).getMethod());
            case "no-cause" -> (Callable<?>) failLate(new IllegalStateException())::join;
            case "own-timeout" -> new WebAsyncTask<>(60_000, () -> gate.get(0, MILLISECONDS));
            case "or-timeout" -> new CompletableFuture<>().orTimeout(0, MILLISECONDS);
            default -> new DeferredResult<>();
          };
    }

    private static CompletableFuture<?> failLate(Exception failure) {
      return gate.thenCompose(_ -> CompletableFuture.failedStage(failure));
    }

    @ExceptionHandler(SecurityException.class)
    String needsSession(HttpSession session) {
      return session.getId();
    }

    @ExceptionHandler(ArithmeticException.class)
    ResponseEntity<String> declined() {
      return ResponseEntity.status(402).body("declined");
    }

    @PostMapping("/late/fallback")
    WebAsyncTask<ResponseEntity<Integer>> fallback() {
      var task = new WebAsyncTask<>(gate.thenApply(_ -> ResponseEntity.ok(pay().run()))::join);
      task.onTimeout(() -> ResponseEntity.accepted().build());
      return task;
    }

    @PostMapping("/late/servlet")
    CompletableFuture<Receipt> servlet(HttpServletResponse response) {
      return gate.thenApply(_ -> pay());
    }
  }

  private static TestServer server;

  @RegisterExtension
  static final AfterEachCallback SERVER_LOG =
      test ->
          test.getExecutionException().ifPresent(e -> e.addSuppressed(new Exception(server.log())));

  @BeforeAll
  static void start() {
    server = TestServer.throwaway();
    context =
        SpringApplication.run(
            Application.class,
            "--server.address=127.0.0.1",
            "--server.port=0",
            // Spring Security's firewall would reject the unusual paths.
            "--spring.security.filter.dispatcher-types=include",
            "--spring.mvc.async.request-timeout=1s",
            "--claimlock.endpoint=" + server.endpoint(),
            "--claimlock.http.paths=/pay,/raw,/late/{*kind}",
            "--claimlock.http.shared=true",
            "--claimlock.http.max-wait=30s",
            // Longer than the wait, so that expiry cannot hide a lost Abandon.
            "--claimlock.http.lease=2m",
            "--claimlock.http.on-lease-over=take-over");
  }

  @AfterAll
  static void stop() {
    context.close();
  }

  @BeforeEach
  void reset() {
    runs.set(0);
    gate = new CompletableFuture<>();
  }

  private String post(String path) throws Exception {
    String port = context.getEnvironment().getProperty("local.server.port");
    var request =
        HttpRequest.newBuilder(URI.create("http://127.0.0.1:" + port + path))
            .header("Idempotency-Key", key)
            .POST(HttpRequest.BodyPublishers.noBody());
    var response = http.send(request.build(), HttpResponse.BodyHandlers.ofString());
    return response.statusCode() + " " + response.body();
  }

  @ParameterizedTest
  @CsvSource(
      textBlock =
          """
          /late/callable,    503, 1, 201 {"run":1}
          /late/future,      503, 1, 201 {"run":1}
          /late/fallback,    202, 1, 200 1
          /late/large,       503, 1, problems/response-gone
          /late/no-effect,   503, 2, 201 {"run":2}
          /late/queued,      503, 2, 201 {"run":2}
          /late/own-timeout, 500, 2, 201 {"run":2}
          /late/failed,      503, 2, 201 {"run":2}
          /late/declined,    503, 1, Payment Required
          /late/handled,     503, 1, 402 declined
          /late/session,     503, 1, problems/uncertain
          /late/wrapped,     503, 1, problems/uncertain
          /late/recycled,    503, 1, problems/uncertain
          /late/no-cause,    503, 1, problems/uncertain
          /late/interrupted, 50,  1, problems/uncertain
          /late/or-timeout,  50,  1, problems/uncertain
          /late/nested,      503, 1, problems/uncertain
          /late/view,        503, 1, problems/uncertain
          /late/servlet,     503, 1, problems/uncertain
          /brief/deferred,   503, 1, problems/uncertain
          """)
  void timeout(String path, String statusPrefix, int expectedRuns, String retry) throws Exception {
    assertThat(post(path)).startsWith(statusPrefix);
    gate.complete(null);
    String response = post(path);
    assertThat(runs).hasValue(expectedRuns);
    assertThat(response).contains(retry);
  }

  @ParameterizedTest
  @ValueSource(strings = {"//pay", "/;a/pay", "/pay;a=b", "/%70ay", "/PAY", "//raw", "/a/../raw"})
  void pathVariant(String path) throws Exception {
    post(path);
    post(path);
    assertThat(runs).hasValue(1);
  }
}
