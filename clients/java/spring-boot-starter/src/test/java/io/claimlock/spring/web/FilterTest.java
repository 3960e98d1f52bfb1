package io.claimlock.spring.web;

import static org.assertj.core.api.Assertions.assertThat;

import com.google.common.util.concurrent.Uninterruptibles;
import com.google.protobuf.Any;
import com.google.protobuf.Duration;
import com.google.rpc.Code;
import com.google.rpc.ErrorInfo;
import com.google.rpc.RetryInfo;
import com.google.rpc.Status;
import io.claimlock.Claim;
import io.claimlock.ClaimOptions;
import io.claimlock.Claimlock;
import io.claimlock.LockHeldException;
import io.claimlock.LockOptions;
import io.claimlock.OnLeaseOver;
import io.claimlock.TestServer;
import io.claimlock.spring.Locked;
import io.claimlock.spring.SettingsCustomizer;
import io.claimlock.v1.StoredResponse;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.MethodDescriptor;
import io.grpc.protobuf.StatusProto;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.FutureTask;
import java.util.concurrent.Phaser;
import java.util.stream.Stream;
import org.aopalliance.intercept.MethodInterceptor;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.extension.AfterEachCallback;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.springframework.aop.Advisor;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.aop.support.NameMatchMethodPointcutAdvisor;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.beans.factory.config.BeanDefinition;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.context.annotation.Role;
import org.springframework.http.HttpStatus;
import org.springframework.http.ResponseEntity;
import org.springframework.security.access.AccessDeniedException;
import org.springframework.security.access.prepost.PreAuthorize;
import org.springframework.security.authentication.TestingAuthenticationToken;
import org.springframework.security.config.annotation.method.configuration.EnableMethodSecurity;
import org.springframework.security.config.annotation.web.builders.HttpSecurity;
import org.springframework.security.core.Authentication;
import org.springframework.security.oauth2.core.DefaultOAuth2AuthenticatedPrincipal;
import org.springframework.security.oauth2.core.oidc.OidcIdToken;
import org.springframework.security.oauth2.core.oidc.user.DefaultOidcUser;
import org.springframework.security.oauth2.jwt.Jwt;
import org.springframework.security.oauth2.server.resource.authentication.JwtAuthenticationToken;
import org.springframework.security.web.SecurityFilterChain;
import org.springframework.web.bind.MissingServletRequestParameterException;
import org.springframework.web.bind.annotation.ExceptionHandler;
import org.springframework.web.bind.annotation.ModelAttribute;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestParam;
import org.springframework.web.bind.annotation.ResponseStatus;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.server.ResponseStatusException;
import org.springframework.web.servlet.HandlerInterceptor;
import org.springframework.web.servlet.ModelAndView;
import org.springframework.web.servlet.config.annotation.InterceptorRegistry;
import org.springframework.web.servlet.config.annotation.WebMvcConfigurer;
import org.springframework.web.servlet.handler.MappedInterceptor;

/** When the filter frees a key, and who receives a replay. */
@Timeout(60)
class FilterTest {
  private static final HttpClient http = HttpClient.newHttpClient();
  private static ConfigurableApplicationContext context;
  private static Claimlock client;
  private static final Phaser slots = new Phaser(9);
  private static volatile boolean isOverloaded;
  private final String key = UUID.randomUUID().toString();

  @EnableAutoConfiguration
  @EnableMethodSecurity
  @Import({Advised.class, Plain.class})
  static class Application implements WebMvcConfigurer, HandlerInterceptor, ClientInterceptor {
    @Bean
    SettingsCustomizer overload() {
      return settings -> settings.customizeChannel(channel -> channel.intercept(this));
    }

    @Override
    public <Q, R> ClientCall<Q, R> interceptCall(
        MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
      if (Thread.currentThread().getName().equals("slot")) {
        // Occupies a slot between the test's two phases.
        slots.arriveAndAwaitAdvance();
        slots.arriveAndAwaitAdvance();
        throw io.grpc.Status.INVALID_ARGUMENT.asRuntimeException();
      }
      if (isOverloaded && method.getFullMethodName().endsWith("/Claim")) {
        var info = ErrorInfo.newBuilder().setDomain("claimlock").setReason("OVERLOADED");
        var reason = Any.pack(info.build());
        var status = Status.newBuilder().setCode(Code.UNAVAILABLE_VALUE).addDetails(reason);
        var delay = RetryInfo.newBuilder().setRetryDelay(Duration.newBuilder().setSeconds(60));
        status.addDetails(Any.pack(delay.build()));
        throw StatusProto.toStatusRuntimeException(status.build());
      }
      return next.newCall(method, options);
    }

    @Bean
    SecurityFilterChain security(HttpSecurity http) throws Exception {
      return http.oauth2ResourceServer(
              server -> server.authenticationManagerResolver(request -> Application::user))
          .build();
    }

    @Bean
    IdempotencyOptions.Customizer scope() {
      return options -> {
        var standard = options.scope;
        options.scope(r -> r.getParameter("as") == null ? standard.apply(r) : r.getParameter("as"));
      };
    }

    @Bean
    MappedInterceptor limitingInterceptor() {
      return new MappedInterceptor(
          null,
          new HandlerInterceptor() {
            @Override
            public boolean preHandle(
                HttpServletRequest in, HttpServletResponse out, Object handler) {
              limit("interceptor", in.getParameter("limit"));
              return true;
            }
          });
    }

    /** Returns a fallback, as Resilience4j can. */
    @Bean
    @Role(BeanDefinition.ROLE_INFRASTRUCTURE)
    static Advisor limitingAdvice() {
      MethodInterceptor limiter =
          call ->
              call.getArguments()[0] == null ? call.proceed() : ResponseEntity.status(429).build();
      var advisor = new NameMatchMethodPointcutAdvisor(limiter);
      advisor.setMappedName("providerAdvised");
      return advisor;
    }

    @Bean
    Gateway gateway() {
      MethodInterceptor work =
          call -> {
            throw new AccessDeniedException("after the charge");
          };
      return ProxyFactory.getProxy(Gateway.class, work);
    }

    /** The bearer token is KIND.ISSUER. */
    private static Authentication user(Authentication bearer) {
      String[] token = bearer.getName().split("[.]", 2);
      Map<String, Object> claims = Map.of("sub", "u7", "iss", token[1]);
      var jwt = new Jwt("t", null, null, Map.of("alg", "RS256"), claims);
      Object user =
          switch (token[0]) {
            case "oidc" -> new DefaultOidcUser(List.of(), new OidcIdToken("t", null, null, claims));
            case "opaque" -> new DefaultOAuth2AuthenticatedPrincipal(claims, List.of());
            default -> "anna";
          };
      return token[0].equals("jwt")
          ? new JwtAuthenticationToken(jwt, List.of(), "anna")
          : new TestingAuthenticationToken(user, "", "USER");
    }

    @Override
    public void addInterceptors(InterceptorRegistry registry) {
      registry.addInterceptor(this).addPathPatterns("/intercepted");
    }

    @Override
    public boolean preHandle(HttpServletRequest in, HttpServletResponse out, Object handler) {
      if (in.getQueryString() == null) {
        throw new IllegalStateException();
      }
      out.setStatus(308);
      return false;
    }
  }

  @RestController
  interface Gateway {
    @PostMapping("/gateway")
    void send();
  }

  @RestController
  static class Advised {
    @PostMapping("/denied")
    @PreAuthorize("denyAll")
    public void denied() {}

    @PostMapping("/denied-inside")
    @PreAuthorize("permitAll")
    public void deniedInside() {
      throw new AccessDeniedException("after the charge");
    }

    @PostMapping("/provider-advised")
    public ResponseEntity<Void> providerAdvised(@RequestParam(required = false) String limit) {
      return ResponseEntity.status(429).build();
    }

    @PostMapping("/busy")
    @Locked("busy")
    public void busy() {}

    @ExceptionHandler(LockHeldException.class)
    @ResponseStatus(HttpStatus.LOCKED)
    public void onBusy() {}
  }

  @RestController
  static class Plain {
    @Autowired private Advised advised;

    @PostMapping({"/plain", "/intercepted"})
    ResponseEntity<Void> plain(@RequestParam int status) {
      return ResponseEntity.status(status).header("Location", "/plain/?status=" + status).build();
    }

    @ModelAttribute
    void limitInModel(HttpServletRequest request) {
      limit("model", request.getParameter("limit"));
    }

    @PostMapping("/provider-returns")
    @ResponseStatus(HttpStatus.TOO_MANY_REQUESTS)
    void providerReturns() {}

    @PostMapping("/provider-throws")
    void providerThrows() {
      throw new ResponseStatusException(HttpStatus.TOO_MANY_REQUESTS);
    }

    @PostMapping("/provider-stackless")
    void providerStackless(@RequestParam int a) {
      var failure = new ResponseStatusException(HttpStatus.TOO_MANY_REQUESTS);
      failure.setStackTrace(new StackTraceElement[0]);
      throw failure;
    }

    @PostMapping("/nested")
    void nested() {
      advised.denied();
    }

    @PostMapping("/forward")
    ModelAndView forward() {
      return new ModelAndView("forward:/denied");
    }

    @ExceptionHandler(MissingServletRequestParameterException.class)
    @ResponseStatus(HttpStatus.INTERNAL_SERVER_ERROR)
    void onMissing() {}
  }

  private static void limit(String layer, String requested) {
    if (layer.equals(requested)) {
      throw new ResponseStatusException(HttpStatus.TOO_MANY_REQUESTS);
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
            "--claimlock.endpoint=" + server.endpoint(),
            "--claimlock.http.paths=/**",
            "--claimlock.http.methods=post",
            "--claimlock.http.fail-open=true",
            "--claimlock.http.on-lease-over=mark-uncertain");
    client = context.getBean(Claimlock.class);
    client.lock(LockOptions.resource("busy"));
  }

  @AfterAll
  static void stop() {
    context.close();
  }

  private HttpResponse<String> post(String path, String token) throws Exception {
    String port = context.getEnvironment().getProperty("local.server.port");
    var request =
        HttpRequest.newBuilder(URI.create("http://127.0.0.1:" + port + path))
            .headers("Authorization", "Bearer " + token, "Idempotency-Key", key)
            .POST(HttpRequest.BodyPublishers.noBody());
    return http.send(request.build(), HttpResponse.BodyHandlers.ofString());
  }

  private Object claim(String path) {
    return client.claim(
        ClaimOptions.key(key)
            .onLeaseOver(OnLeaseOver.TAKE_OVER)
            .scope("anna")
            .operation("POST " + path)
            .body(new byte[0]));
  }

  @ParameterizedTest
  @CsvSource({
    "/denied, 403, Claim",
    "/busy, 423, Claim",
    "/intercepted, 500, Claim",
    "/plain, 500, Claim",
    "/denied-inside, 403, Uncertain",
    "/gateway, 403, Uncertain",
    "/nested, 403, Uncertain",
    "/forward, 403, Replay",
    "/plain?status=500, 500, Uncertain",
    "/plain?status=x, 400, Replay",
    "/plain?status=307, 307, Replay",
    "/plain?status=308, 308, Replay",
    "/intercepted?moved, 308, Claim",
    "/plain?status=401, 401, Uncertain",
    "/plain?status=429, 429, Uncertain",
    "/provider-returns, 429, Uncertain",
    "/provider-throws, 429, Uncertain",
    "/provider-stackless?a=1, 429, Uncertain",
    "/provider-advised, 429, Uncertain",
    "/provider-returns?limit=interceptor, 429, Claim",
    "/provider-throws?limit=model, 429, Claim",
    "/provider-advised?limit=advice, 429, Claim"
  })
  void freesOnlyIfNotEntered(String path, int status, String next) throws Exception {
    assertThat(post(path, "jwt.a").statusCode()).isEqualTo(status);
    assertThat(claim(path).getClass().getSimpleName()).isEqualTo(next);
  }

  @ParameterizedTest
  @CsvSource({"jwt.a, jwt.b", "oidc.a, oidc.b", "opaque.a, opaque.b", "local.a, jwt.a"})
  void refusesAnotherIssuer(String owner, String other) throws Exception {
    post("/plain?status=201", owner);
    assertThat(post("/plain?status=201", other).statusCode()).isEqualTo(422);
    assertThat(post("/plain?status=201", owner).headers().map())
        .containsKey("idempotency-replayed")
        .doesNotContainKey(Issuer.HEADER);
  }

  @ParameterizedTest
  @CsvSource({"anna, 422", "user-u7, 422", "merchant, 201"})
  void checksTheIssuerIfTheScopeHasTheName(String scope, int status) throws Exception {
    post("/plain?status=201&as=" + scope, "jwt.a");
    assertThat(post("/plain?status=201&as=" + scope, "jwt.b").statusCode()).isEqualTo(status);
  }

  @Test
  void overloadShedsAndDoesNotFailOpen() throws Exception {
    var calls =
        Stream.generate(() -> new Thread(new FutureTask<>(() -> claim("/")), "slot"))
            .limit(8)
            .toList();
    calls.forEach(Thread::start);
    slots.arriveAndAwaitAdvance();
    isOverloaded = true;
    int rejected = post("/plain?status=201", "jwt.a").statusCode();
    isOverloaded = false;
    // If this request waited, it would succeed when the limit is lifted.
    int shed = post("/plain?status=201", "jwt.a").statusCode();
    slots.arrive();
    calls.forEach(Uninterruptibles::joinUninterruptibly);
    assertThat(List.of(rejected, shed)).containsOnly(503);
    assertThat(post("/plain?status=201", "jwt.a").statusCode()).isEqualTo(201);
  }

  @Test
  void replaysARecordWithoutIssuer() throws Exception {
    ((Claim) claim("/plain")).complete(StoredResponse.newBuilder().setStatus(202).build());
    assertThat(post("/plain", "jwt.a").statusCode()).isEqualTo(202);
  }

  @ParameterizedTest
  @CsvSource({
    "/a/%62/?q, true",
    "https://shop/a/b?q, true",
    "//www.shop/a/b?q, true",
    "http://SHOP:80/a/b?q, false",
    "?q, false",
    "/a/b/, false",
    "/a/b/?q#paid, false",
    "https://shop/receipt?q, false",
    "http://[, false"
  })
  void routingRedirects(String location, boolean isRouting) {
    var response =
        StoredResponse.newBuilder()
            .setStatus(307)
            .addHeaders(Responses.header("Location", location));
    assertThat(Redirects.isRouting("http://shop/a/b?q", response.build())).isEqualTo(isRouting);
  }
}
