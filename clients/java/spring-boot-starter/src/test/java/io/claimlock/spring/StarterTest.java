package io.claimlock.spring;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import io.claimlock.ClaimRejectedException;
import io.claimlock.ClaimResult;
import io.claimlock.Claimlock;
import io.claimlock.LockHeldException;
import io.claimlock.LockOptions;
import io.claimlock.TestServer;
import io.claimlock.spring.Shop.Charge;
import java.io.IOException;
import java.math.BigDecimal;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Base64;
import java.util.UUID;
import java.util.concurrent.Future;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.condition.EnabledIf;
import org.junit.jupiter.api.extension.AfterEachCallback;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.springframework.boot.SpringApplication;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.scheduling.concurrent.ThreadPoolTaskExecutor;
import org.springframework.security.access.AccessDeniedException;
import org.springframework.security.authentication.TestingAuthenticationToken;
import org.springframework.security.core.context.SecurityContextHolder;
import org.springframework.transaction.support.TransactionTemplate;
import org.springframework.util.ClassUtils;

/** The starter with stock Spring behaviour that the conformance suite does not exercise. */
@Timeout(60)
class StarterTest {
  private static final String JSON = "application/json";
  private static final String FORM = "application/x-www-form-urlencoded";
  private static final String CHARGE = "{\"id\":\"tea\"}";
  private static final HttpClient http =
      HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();

  private static TestServer server;
  private static ConfigurableApplicationContext context;
  private static Claimlock client;
  private static Shop.Payments payments;

  private final String key = UUID.randomUUID().toString();
  private final Charge charge = new Charge(key, new BigDecimal("12.50"));

  @RegisterExtension
  static final AfterEachCallback SERVER_LOG =
      test ->
          test.getExecutionException().ifPresent(e -> e.addSuppressed(new Exception(server.log())));

  @BeforeAll
  static void start(@TempDir Path directory) throws IOException {
    server = new TestServer(directory);
    context = startShop("/");
    client = context.getBean(Claimlock.class);
    payments = context.getBean(Shop.Payments.class);
  }

  private static ConfigurableApplicationContext startShop(String servletPath) {
    return SpringApplication.run(
        Shop.class,
        "--server.address=127.0.0.1",
        "--server.port=0",
        "--spring.mvc.servlet.path=" + servletPath,
        "--spring.servlet.multipart.max-file-size=1KB",
        "--management.endpoint.health.show-components=always",
        "--claimlock.endpoint=" + server.endpoint(),
        "--claimlock.call-timeout=20",
        "--claimlock.http.paths[0]=/orders/**",
        "--claimlock.http.on-lease-over=mark-uncertain",
        "--claimlock.http.max-body=1KB");
  }

  @AfterAll
  static void stop() {
    try (var _ = server) {
      context.close();
    }
  }

  @BeforeEach
  void reset() {
    Shop.runs.set(0);
    Shop.Transactions.onCommit = () -> {};
    SecurityContextHolder.clearContext();
  }

  private static HttpRequest.Builder to(String path) {
    return to(context, path);
  }

  private static HttpRequest.Builder to(ConfigurableApplicationContext shop, String path) {
    String port = shop.getEnvironment().getProperty("local.server.port");
    return HttpRequest.newBuilder(URI.create("http://127.0.0.1:" + port + path));
  }

  private static String basic(String user) {
    return "Basic " + Base64.getEncoder().encodeToString((user + ":secret").getBytes(UTF_8));
  }

  private HttpRequest.Builder order(String route, String type, String body) {
    return to("/orders/" + route)
        .header("Authorization", basic("anna"))
        .header("Idempotency-Key", key)
        .header("Content-Type", type)
        .POST(HttpRequest.BodyPublishers.ofString(body));
  }

  private static HttpResponse<String> send(HttpRequest.Builder request) throws Exception {
    return http.send(request.build(), HttpResponse.BodyHandlers.ofString());
  }

  private static void assertReplayed(HttpResponse<String> first, HttpResponse<String> retry) {
    assertThat(retry.headers().firstValue("Idempotency-Replayed")).hasValue("true");
    assertThat(retry.statusCode()).isEqualTo(first.statusCode());
    String timestamp = "\"timestamp\":\"[^\"]*\"";
    assertThat(retry.body().replaceAll(timestamp, ""))
        .isEqualTo(first.body().replaceAll(timestamp, ""));
    for (String name : new String[] {"Content-Type", "Location", "Claimlock-Error-Page"}) {
      assertThat(retry.headers().allValues(name)).isEqualTo(first.headers().allValues(name));
    }
    assertThat(retry.headers().allValues("X-Request"))
        .hasSize(1)
        .isNotEqualTo(first.headers().allValues("X-Request"));
    assertThat(Shop.runs).hasValue(1);
  }

  @ParameterizedTest
  @CsvSource({
    "json, 200, tea 1",
    "writer, 200, grüße 1",
    "redirect, 302, ''",
    "declined, 402, Payment Required",
    "callable, 200, callable 1",
    "future, 200, future 1",
    "stream, 200, stream 1",
    "servlet-async, 200, servlet 1"
  })
  void replays(String route, int status, String body) throws Exception {
    var first = send(order(route, JSON, CHARGE));
    assertThat(first.statusCode()).isEqualTo(status);
    assertThat(first.body()).contains(body).doesNotContain("discarded");
    assertReplayed(first, send(order(route, JSON, CHARGE)));
  }

  @ParameterizedTest
  @CsvSource({
    "async-failure, 500, problems/uncertain",
    "timeout, 503, problems/in-flight",
    "fallback, 200, problems/in-flight",
    "async-status?status=401, 401, problems/uncertain",
    "async-status?status=429, 429, problems/uncertain",
    "gateway-eof, 500, problems/uncertain",
    "gateway-reset, 500, problems/uncertain",
    "nested-no-effect, 400, problems/uncertain",
    "no-effect, 400, nothing 2"
  })
  void doesNotStore(String route, int status, String retryBody) throws Exception {
    assertThat(send(order(route, JSON, CHARGE)).statusCode()).isEqualTo(status);
    assertThat(send(order(route, JSON, CHARGE)).body()).contains(retryBody);
  }

  @Test
  void theFilterRefusesAnOuterTransaction() throws Exception {
    var response = send(order("json", JSON, CHARGE).header("X-Earlier", "transaction"));
    assertThat(response.body()).contains("problems/misconfigured");
    assertThat(send(order("json", JSON, CHARGE)).body()).isEqualTo("tea 1");
  }

  @ParameterizedTest
  @CsvSource({"POST, nothing", "PUT, nothing", "DELETE, nothing", "POST, parse", "PATCH, nothing"})
  void aFormReachesTheHandlerAndIsComparedAsSent(String method, String earlier) throws Exception {
    String form = "item=green+tea&item=%C3%A4";
    var request =
        order("form?item=query", FORM, "")
            .header("X-Earlier", earlier)
            .method(method, HttpRequest.BodyPublishers.ofString(form));
    var first = send(request);
    assertThat(first.body()).isEqualTo("[query, green tea, ä] 1");
    assertReplayed(first, send(request));
    var asSent =
        Shop.takeOver(key)
            .scope("anna")
            .operation(method + " /orders/form?item=query")
            .body(form.getBytes(UTF_8));
    assertThat(client.claim(asSent)).isInstanceOf(ClaimResult.Replay.class);
    request.method(method, HttpRequest.BodyPublishers.ofString("item=coffee"));
    assertThat(send(request).statusCode()).isEqualTo(422);
  }

  private HttpRequest.Builder upload(String boundary, String content) {
    return multipart("upload", "form-data", boundary, content);
  }

  private HttpRequest.Builder multipart(
      String route, String subtype, String boundary, String content) {
    String body =
        """
        --BOUNDARY
        Content-Disposition: form-data; name="item"

        tea
        --BOUNDARY
        Content-Disposition: form-data; name="scan"; filename="a.txt"

        CONTENT
        --BOUNDARY--
        """;
    return order(
        route,
        "multipart/" + subtype + "; boundary=" + boundary,
        body.replace("\n", "\r\n").replace("BOUNDARY", boundary).replace("CONTENT", content));
  }

  @Test
  void anUploadReachesTheHandler() throws Exception {
    var first = send(upload("first", "pot"));
    assertThat(first.body()).isEqualTo("teapot 1");
    assertReplayed(first, send(upload("second", "pot").header("X-Earlier", "parse")));
  }

  @ParameterizedTest
  @CsvSource({"mixed", "related"})
  void otherMultipartBodiesReachTheHandler(String subtype) throws Exception {
    var first = send(multipart("part", subtype, "b", "pot"));
    assertThat(first.body()).isEqualTo("pot 1");
    assertReplayed(first, send(multipart("part", subtype, "b", "pot")));
    assertThat(send(multipart("part", subtype, "b", "cup")).statusCode()).isEqualTo(422);
  }

  @Test
  void rejectsBodiesThatItCannotFingerprint() throws Exception {
    String large = "x".repeat(2000);
    assertThat(send(order("json", JSON, large)).body()).contains("body-too-large");
    assertThat(send(upload("b", large)).body()).contains("body-too-large");
    assertThat(
            send(order("upload", "multipart/form-data; boundary=b", "--b\r\nbroken")).statusCode())
        .isEqualTo(400);
    String unnamed = "--b\r\nContent-Type: text/plain\r\n\r\ntea\r\n--b--\r\n";
    assertThat(send(order("writer", "multipart/mixed; boundary=b", unnamed)).body())
        .contains("misconfigured");
    assertThat(send(order("json", JSON, CHARGE).header("X-Earlier", "consume")).body())
        .contains("misconfigured");
    assertThat(Shop.runs).hasValue(0);
  }

  @Test
  void keysAreScopedByTheAuthenticatedUser() throws Exception {
    var request = order("json", JSON, CHARGE);
    assertThat(send(request).body()).isEqualTo("tea 1");
    assertThat(send(request.setHeader("Authorization", basic("bert"))).body()).isEqualTo("tea 2");
    assertThat(send(request.setHeader("Authorization", "None")).statusCode()).isEqualTo(401);
    var anonymous = order("public", JSON, CHARGE).setHeader("Authorization", "None");
    assertThat(send(anonymous).body()).contains("misconfigured");
  }

  @ParameterizedTest
  @CsvSource({"entity, misconfigured", "id, tea 1"})
  void aPrincipalWithoutANameMustBeAnId(String principal, String body) throws Exception {
    assertThat(send(order("json", JSON, CHARGE).header("X-Earlier", principal)).body())
        .contains(body);
  }

  @Test
  void anUnorderedFilterRunsBeforeAReplay() throws Exception {
    var request = order("json", JSON, CHARGE);
    assertThat(send(request).statusCode()).isEqualTo(200);
    assertThat(send(request.header("X-Revoked", "true")).statusCode()).isEqualTo(403);
  }

  /** Unlike the conformance case, this runs on every supported Spring version. */
  @Test
  void aReplayHasItsOwnCorsHeaders() throws Exception {
    for (String origin : new String[] {"https://a.example", "https://b.example"}) {
      var headers = send(order("json", JSON, CHARGE).header("Origin", origin)).headers();
      assertThat(headers.allValues("Access-Control-Allow-Origin")).containsExactly(origin);
    }
    assertThat(Shop.runs).hasValue(1);
  }

  @Test
  void pathsMatchBelowTheServletPath() throws Exception {
    try (var shop = startShop("/api")) {
      var request = to(shop, "/api/orders/writer").header("Authorization", basic("anna"));
      assertThat(send(request.POST(HttpRequest.BodyPublishers.noBody())).body())
          .contains("key-missing");
    }
  }

  @Test
  void anEncodedPathIsProtected() throws Exception {
    var request = to("/%6frders/json").header("Authorization", basic("anna"));
    assertThat(send(request.POST(HttpRequest.BodyPublishers.noBody())).body())
        .contains("key-missing");
  }

  @Test
  void idempotentReplaysTypedResults() {
    assertThat(payments.charge("acme", charge)).isEqualTo(payments.charge("acme", charge));
    assertThat(payments.charge("other", charge).get(0).run()).isEqualTo(2);
    assertThatThrownBy(() -> payments.charge("acme", new Charge(key, BigDecimal.ONE)))
        .isInstanceOf(ClaimRejectedException.class)
        .hasMessageContaining("different request");
  }

  @Test
  void writeOnlyPropertiesAreCompared() {
    var mail = context.getBean(Shop.Mail.class);
    mail.send(key, new Shop.Card("visa", 1));
    mail.send(key, new Shop.Card("visa", 2));
    assertThatThrownBy(() -> mail.send(key, new Shop.Card("amex", 1)))
        .hasMessageContaining("different request");
  }

  static boolean hasJackson3() {
    return ClassUtils.isPresent("tools.jackson.databind.JsonNode", null);
  }

  @Test
  @EnabledIf("hasJackson3")
  void aJackson3TreeIsRejected() throws Exception {
    Object node =
        Class.forName("tools.jackson.databind.node.IntNode")
            .getConstructor(int.class)
            .newInstance(1);
    assertThatThrownBy(() -> context.getBean(Shop.Mail.class).send(key, new Object[] {node}))
        .hasMessageContaining("Jackson 3");
  }

  @Test
  void anInheritedMethodIsADifferentOperationInEachBean() {
    context.getBean(Shop.Mail.class).send(key, "hello");
    assertThatThrownBy(() -> context.getBean(Shop.Sms.class).send(key, "hello"))
        .hasMessageContaining("different request");
  }

  @Test
  void theClientOutlivesAnExecutorThatWaitsForItsTasks() {
    var executor = new ThreadPoolTaskExecutor();
    executor.setWaitForTasksToCompleteOnShutdown(true);
    executor.setAwaitTerminationSeconds(30);
    Future<Boolean> isLost;
    try (var worker = new AnnotationConfigApplicationContext()) {
      worker.registerBean(ThreadPoolTaskExecutor.class, () -> executor);
      worker.registerBean(SettingsCustomizer.class, () -> s -> s.endpoint(server.endpoint()));
      worker.register(ClaimlockAutoConfiguration.class);
      worker.refresh();
      var lock = worker.getBean(Claimlock.class).lock(LockOptions.resource(key));
      isLost =
          executor.submit(() -> {
            while (!executor.getThreadPoolExecutor().isShutdown()) {
              Thread.sleep(10);
            }
            return lock.isLost();
          });
    }
    assertThat(isLost).succeedsWithin(Duration.ZERO).isEqualTo(false);
  }

  @Test
  void aFailedCommitIsNotStored() {
    Shop.Transactions.onCommit =
        () -> {
          throw new IllegalStateException("commit failed");
        };
    assertThatThrownBy(() -> payments.charge("acme", charge)).hasMessage("commit failed");
    assertThatThrownBy(() -> payments.charge("acme", charge)).hasMessageContaining("unknown");
  }

  @Test
  void aReplayIsAuthorized() {
    var security = SecurityContextHolder.getContext();
    security.setAuthentication(new TestingAuthenticationToken("anna", "", "USER"));
    payments.refund(key);
    payments.refund(key);
    assertThat(Shop.runs).hasValue(1);
    security.setAuthentication(new TestingAuthenticationToken("bert", "", "USER"));
    assertThatThrownBy(() -> payments.refund(key)).isInstanceOf(AccessDeniedException.class);
  }

  @Test
  void unsafeUsesOfTheAnnotationsAreRejected() {
    var transaction = new TransactionTemplate(context.getBean(Shop.Transactions.class));
    assertThatThrownBy(() -> transaction.execute(status -> payments.charge("acme", charge)))
        .hasMessageContaining("outside a transaction");
    assertThatThrownBy(() -> payments.charge(null, charge)).hasMessageContaining("no value");
    assertThatThrownBy(() -> context.getBean(Shop.Mail.class).send(new Shop.Customer(key), ""))
        .hasMessageContaining("not an ID");
    assertThat(Shop.runs).hasValue(0);
  }

  @Test
  void lockedHoldsTheLockUntilTheCommit() {
    var account = LockOptions.resource("account-7");
    Shop.Transactions.onCommit = () -> assertThat(client.tryLock(account)).isEmpty();
    long fencingToken = payments.transfer(7);
    try (var lock = client.lock(account)) {
      assertThat(lock.fencingToken()).isGreaterThan(fencingToken);
      assertThatThrownBy(() -> payments.transfer(7)).isInstanceOf(LockHeldException.class);
    }
  }

  @Test
  void lockedTakesAFixedLeaseAndALongName() {
    String name = "a".repeat(300);
    try (var lock = client.adoptLock(payments.export(name))) {
      assertThat(lock.resource()).startsWith("utf8-sha256:");
      assertThat(client.tryLock(LockOptions.resource(name))).isEmpty();
    }
  }

  @Test
  void aScheduledJobIsSkippedWhileItsLockIsHeld() {
    payments.report();
    payments.report();
    assertThat(Shop.runs).hasValue(1);
  }

  @Test
  void healthFollowsTheServer() throws Exception {
    assertThat(send(to("/actuator/health")).body()).contains("\"claimlock\":{\"status\":\"UP\"}");
    server.close();
    try {
      assertThat(send(to("/actuator/health")).body())
          .contains("\"claimlock\":{\"status\":\"DOWN\"}");
    } finally {
      server.start();
    }
  }
}
