package compat;

import static java.nio.charset.StandardCharsets.UTF_8;

import io.claimlock.CallException;
import io.claimlock.Claim;
import io.claimlock.ClaimOptions;
import io.claimlock.ClaimRejectedException;
import io.claimlock.ClaimResult;
import io.claimlock.Claimlock;
import io.claimlock.Codec;
import io.claimlock.LeaseLostException;
import io.claimlock.LockHeldException;
import io.claimlock.LockOptions;
import io.claimlock.NoEffectException;
import io.claimlock.OnLeaseOver;
import io.claimlock.Settings;
import io.claimlock.spring.CurrentLease;
import io.claimlock.spring.Idempotent;
import io.claimlock.spring.Locked;
import io.claimlock.spring.SettingsCustomizer;
import io.claimlock.spring.web.IdempotencyFilter;
import io.claimlock.spring.web.IdempotencyOptions;
import io.claimlock.v1.CoordinationServiceGrpc;
import io.claimlock.v1.ReleaseLockRequest;
import io.claimlock.v1.StoredResponse;
import jakarta.servlet.http.HttpServletRequest;
import java.math.BigDecimal;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.time.Duration;
import java.time.Instant;
import java.util.Arrays;
import java.util.List;
import java.util.UUID;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.annotation.Bean;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;

/**
 * A program written against the Java client of commit 8162bfa. It is never edited.
 *
 * <p>The keys named stored-* must replay what that client stored, which it does with RECORD set.
 */
@EnableAutoConfiguration
@RestController
public class JavaV2 {
  static final boolean REPLAYED = System.getenv("RECORD") == null;
  static final Duration MINUTE = Duration.ofMinutes(1);

  public record Order(long id, BigDecimal amount, Instant at, List<String> items) {}

  @Bean
  static SettingsCustomizer settings() {
    return settings -> settings.tenant("java").callTimeout(MINUTE);
  }

  @Bean
  static IdempotencyOptions.Customizer options() {
    return options ->
        options
            .scope(request -> 42)
            .storedStatuses(status -> status < 500)
            .problemBody(problem -> problem.kind())
            .listener((event, request) -> check(event != null));
  }

  @PostMapping("/orders")
  public String create(HttpServletRequest request) {
    return "attempt " + IdempotencyFilter.claim(request).orElseThrow().attempt();
  }

  @Idempotent(
      key = "stored-#{#order.id}",
      scope = "ann",
      onLeaseOver = OnLeaseOver.MARK_UNCERTAIN,
      retention = "1h")
  public Order charge(Order order) {
    check(!REPLAYED && CurrentLease.claim().attempt() == 1);
    return order;
  }

  @Locked(value = "job-#{#name}", lease = "1m", holdAtLeast = "1h")
  public String job(String name) {
    return CurrentLease.lock().resource();
  }

  static void check(boolean ok, Object... details) {
    if (!ok) {
      throw new AssertionError(Arrays.toString(details));
    }
  }

  static <E extends RuntimeException> E thrown(Class<E> type, Runnable action) {
    try {
      action.run();
    } catch (RuntimeException e) {
      check(type.isInstance(e), e);
      return type.cast(e);
    }
    throw new AssertionError("expected " + type);
  }

  static void claims(Claimlock client) {
    var stored = ClaimOptions.key("stored-text").scope("ann").operation("charge").json("{\"a\":1}");
    var result = client.idempotent(stored, Codec.TEXT, claim -> "thé");
    check(result.equals(new Claimlock.Result<>("thé", REPLAYED)), result);
    check(client.claim(stored.operation("refund")).equals(new ClaimResult.Mismatch("charge")));

    var manual =
        ClaimOptions.key("manual").body(new byte[1]).holder("a").lease(MINUTE).retention(MINUTE);
    var first = (Claim) client.claim(manual);
    check(
        client.claim(manual) instanceof ClaimResult.InFlight other && !other.leaseLeft().isZero());
    first.saveCheckpoint("half".getBytes(UTF_8));
    first.abandon(Claim.Effect.UNKNOWN, "stopped");
    try (var second = (Claim) client.claim(manual.maxWait(MINUTE))) {
      check(second.attempt() == 2 && second.takenOver() && !second.alreadyHeld());
      check(
          second.fencingToken() > first.fencingToken()
              && new String(second.checkpoint(), UTF_8).equals("half"));
      // A payment provider must receive the same key before and after an upgrade.
      String key = second.downstreamKey("payment");
      check(key.equals("0721f0d31c27f619f2de1f117897d922ecc360a4fa54cdd7fafa8530a7b8c689"), key);
      second.complete(StoredResponse.newBuilder().setStatus(201).build(), MINUTE, MINUTE);
    }
    check(((ClaimResult.Replay) client.claim(manual)).response().orElseThrow().getStatus() == 201);

    var failing =
        ClaimOptions.key("failing")
            .fingerprint(new byte[32])
            .onLeaseOver(OnLeaseOver.MARK_UNCERTAIN);
    for (var failure : List.of(new NoEffectException("declined"), new IllegalStateException())) {
      thrown(
          failure.getClass(),
          () ->
              client.idempotent(
                  failing,
                  Codec.RESPONSE,
                  claim -> {
                    throw failure;
                  }));
    }
    var rejected =
        thrown(
            ClaimRejectedException.class,
            () -> client.idempotent(failing, Codec.TEXT, claim -> ""));
    check(rejected.result() instanceof ClaimResult.Uncertain);
    var invalid =
        thrown(CallException.class, () -> client.claim(manual.lease(Duration.ofDays(99))));
    check(invalid.kind() == CallException.Kind.INVALID && !invalid.isOutage());
  }

  static void locks(Claimlock client) {
    var report = LockOptions.resource("report").lease(MINUTE).holder("a");
    try (var lock = client.lock(report.maxWait(MINUTE))) {
      lock.checkHeld();
      var held = thrown(LockHeldException.class, () -> client.lock(report.maxWait(Duration.ZERO)));
      check(held.holders().get(0).getHolder().equals("a") && client.tryLock(report).isEmpty());
    }
    check(client.withLock(report.endOnClose().lockDelay(MINUTE), lock -> !lock.isLost()));
    check(!client.lock(report.holdAtLeast(MINUTE)).release().isZero());

    var pool = LockOptions.resource("pool").shared(2).lease(Duration.ofSeconds(6));
    check(client.tryLock(pool).isPresent());
    var lock = client.tryLock(pool).orElseThrow();
    var release =
        ReleaseLockRequest.newBuilder()
            .setTenant("java")
            .setResource("pool")
            .setLockToken(lock.token());
    client.call(CoordinationServiceGrpc.getReleaseLockMethod(), release.build(), MINUTE);
    var lost = lock.whenLost().toCompletableFuture().join();
    check(lost.reason() == LeaseLostException.Reason.RELEASED, lost);
  }

  static HttpResponse<String> post(String port, String note) throws Exception {
    String boundary = UUID.randomUUID().toString();
    String form =
        """
        --%1$s\r
        Content-Disposition: form-data; name="scan"; filename="a b.pdf"\r
        \r
        PDF\r
        --%1$s\r
        Content-Disposition: form-data; name="note"\r
        \r
        %2$s\r
        --%1$s--\r
        """;
    var request =
        HttpRequest.newBuilder(URI.create("http://127.0.0.1:" + port + "/orders?a=1"))
            .header("Content-Type", "multipart/form-data; boundary=" + boundary)
            .header("Idempotency-Key", "stored-form")
            .POST(HttpRequest.BodyPublishers.ofString(form.formatted(boundary, note)));
    return HttpClient.newHttpClient().send(request.build(), HttpResponse.BodyHandlers.ofString());
  }

  public static void main(String[] args) throws Exception {
    try (var client =
        new Claimlock(Settings.fromEnvironment().tenant("java").callTimeout(MINUTE))) {
      client.ping(MINUTE);
      claims(client);
      locks(client);
    }
    try (var context =
        SpringApplication.run(
            JavaV2.class,
            "--server.address=127.0.0.1",
            "--server.port=0",
            "--logging.level.root=warn",
            "--spring.main.banner-mode=off",
            "--claimlock.http.paths=/orders",
            "--claimlock.http.on-lease-over=mark-uncertain",
            "--claimlock.http.max-wait=5s")) {
      var shop = context.getBean(JavaV2.class);
      var order = new Order(Long.MAX_VALUE, new BigDecimal("10.50"), Instant.EPOCH, List.of("thé"));
      check(shop.charge(order).equals(order) && shop.job("a").equals("job-a"));
      thrown(LockHeldException.class, () -> shop.job("a"));

      String port = context.getEnvironment().getProperty("local.server.port");
      var response = post(port, "thé");
      check(response.body().equals("attempt 1"), response.body());
      check(response.headers().firstValue("Idempotency-Replayed").isPresent() == REPLAYED);
      response = post(port, "coffee");
      check(response.statusCode() == 422 && response.body().equals("mismatch"), response.body());
    }
  }
}
