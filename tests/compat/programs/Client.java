package compat;

import static compat.Client.check;
import static compat.Client.stored;

import io.claimlock.CallPendingException;
import io.claimlock.ClaimOptions;
import io.claimlock.ClaimResult;
import io.claimlock.Claimlock;
import io.claimlock.Codec;
import io.claimlock.Names;
import io.claimlock.OnLeaseOver;
import io.claimlock.Resumable;
import io.claimlock.Settings;
import io.claimlock.StepCodec;
import io.claimlock.Steps;
import io.claimlock.spring.Idempotent;
import io.claimlock.spring.StepJson;
import io.claimlock.spring.web.IdempotencyOptions;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.math.BigDecimal;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse;
import java.time.DayOfWeek;
import java.time.Duration;
import java.time.Instant;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.UUID;
import org.postgresql.ds.PGSimpleDataSource;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.core.ParameterizedTypeReference;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.servlet.HandlerInterceptor;
import org.springframework.web.servlet.handler.MappedInterceptor;

/**
 * Replays what the released Java clients stored; see ../run.sh. Changing a name or value breaks the
 * fixtures. That includes the classes below, because a stored operation has its class's name.
 */
public class Client {
  static final boolean RECORD = System.getenv("RECORD") != null;

  public record Order(long cents, String item) {}

  static void check(boolean ok, Object... details) {
    if (!ok) {
      throw new AssertionError(Arrays.toString(details));
    }
  }

  static <T> T stored(T value) {
    check(RECORD, "the work ran again");
    return value;
  }

  static Claimlock connect() {
    return new Claimlock(
        Settings.fromEnvironment().tenant("stored-java").callTimeout(Duration.ofMinutes(1)));
  }

  static PGSimpleDataSource database() {
    var url = URI.create(System.getenv("DATABASE_URL"));
    var pool = new PGSimpleDataSource();
    pool.setUrl("jdbc:postgresql://" + url.getHost() + ":" + url.getPort() + url.getPath());
    pool.setUser(url.getUserInfo());
    return pool;
  }

  static ConfigurableApplicationContext start(Class<?> application, String properties) {
    String common =
        """
        --server.address=127.0.0.1 --server.port=0 --logging.level.root=warn
        --spring.main.banner-mode=off --claimlock.call-timeout=60s
        --claimlock.http.on-lease-over=take-over
        """;
    return SpringApplication.run(application, (common + properties).split("\\s"));
  }

  static HttpResponse<String> send(
      ConfigurableApplicationContext context, String target, HttpRequest.Builder request)
      throws Exception {
    String port = context.getEnvironment().getProperty("local.server.port");
    request.uri(URI.create("http://127.0.0.1:" + port + target));
    return HttpClient.newHttpClient().send(request.build(), HttpResponse.BodyHandlers.ofString());
  }

  static void steps() throws Exception {
    Map<String, Object> typed = Map.of("cents", 7L, "rate", 0.5f);
    var codec = StepJson.of(new ParameterizedTypeReference<Map<String, Object>>() {});
    var pool = database();
    try (var client = connect();
        var tx = pool.getConnection()) {
      var result =
          client.idempotent(
              ClaimOptions.key("k").onLeaseOver(OnLeaseOver.TAKE_OVER),
              Codec.TEXT,
              claim -> {
                var charge =
                    claim.callOnce(
                        pool,
                        "charge",
                        codec,
                        reference -> stored(typed),
                        reference -> Optional.empty());
                tx.setAutoCommit(false);
                var order = claim.once(tx, "order", codec, db -> stored(typed));
                tx.commit();
                check(charge.equals(typed) && order.equals(typed), charge, order);
                return "";
              });
      check(!result.replayed());
    }
  }

  /** The recording stops after the charge, and a resumer finishes it. */
  static Order checkout(Steps steps, Order order) throws Exception {
    var pool = database();
    long cents =
        steps.callOnce(
            pool,
            "charge",
            StepCodec.LONG,
            reference -> stored(order.cents()),
            reference -> Optional.empty());
    if (RECORD) {
      throw new IOException("interrupted");
    }
    try (var tx = pool.getConnection()) {
      tx.setAutoCommit(false);
      var placed =
          steps.once(tx, "order", StepJson.of(Order.class), db -> new Order(cents, order.item()));
      tx.commit();
      return placed;
    }
  }

  static void functions() throws Exception {
    var input = new Order((1L << 62) + 1, "thé");
    var codec = StepJson.of(Order.class);
    var checkout =
        Resumable.of("stored-java", codec, codec, Client::checkout)
            .delay(Duration.ofHours(1))
            .giveUpAfter(Duration.ofDays(2));
    var counts = checkout.resume(database());
    check(counts.finished() == (RECORD ? 0 : 1) && counts.failed() == 0, counts);
    try (var client = connect()) {
      client.idempotent(
          ClaimOptions.key("stored").onLeaseOver(OnLeaseOver.TAKE_OVER),
          Codec.TEXT,
          claim -> {
            check(checkout.run(claim, database(), input).equals(input));
            return "";
          });
    } catch (CallPendingException e) {
      check(RECORD, e);
    }
  }

  static void keys() throws Exception {
    JavaV2.replay();
    JavaV3.replay();
    // Annotations store non-ASCII names in this form.
    String hash = "da45b8e2d4272d7ea02ee2b79c896cca9ed37722639d8e7fbd4f3fae857886b7";
    check(Names.toAscii("thé").equals("utf8-sha256:" + hash));
  }

  public static void main(String[] args) throws Exception {
    switch (args[0]) {
      case "keys" -> keys();
      case "steps" -> steps();
      case "functions" -> functions();
      default -> throw new IllegalArgumentException("unknown fixture: " + args[0]);
    }
  }
}

/** A text, a record and a form, with scopes. */
@EnableAutoConfiguration
@RestController
class JavaV2 {
  public record Order(long id, BigDecimal amount, Instant at, List<String> items) {}

  @Bean
  static IdempotencyOptions.Customizer options() {
    return options -> options.scope(request -> 42);
  }

  @PostMapping("/orders")
  public String create() {
    return stored("attempt 1");
  }

  @Idempotent(
      key = "stored-#{#order.id}",
      scope = "ann",
      onLeaseOver = OnLeaseOver.MARK_UNCERTAIN,
      retention = "1h")
  public Order charge(Order order) {
    return stored(order);
  }

  static HttpRequest.Builder form(String note) {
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
    return HttpRequest.newBuilder()
        .header("Content-Type", "multipart/form-data; boundary=" + boundary)
        .header("Idempotency-Key", "stored-form")
        .POST(BodyPublishers.ofString(form.formatted(boundary, note)));
  }

  static void replay() throws Exception {
    try (var context =
        Client.start(JavaV2.class, "--claimlock.tenant=java --claimlock.http.paths=/orders")) {
      var client = context.getBean(Claimlock.class);
      var text =
          ClaimOptions.key("stored-text")
              .scope("ann")
              .operation("charge")
              .json("{\"a\":1}")
              .onLeaseOver(OnLeaseOver.TAKE_OVER);
      check(client.idempotent(text, Codec.TEXT, claim -> stored("thé")).value().equals("thé"));
      check(client.claim(text.operation("refund")).equals(new ClaimResult.Mismatch("charge")));

      var order = new Order(Long.MAX_VALUE, new BigDecimal("10.50"), Instant.EPOCH, List.of("thé"));
      check(context.getBean(JavaV2.class).charge(order).equals(order));

      String body = Client.send(context, "/orders?a=1", form("thé")).body();
      check(body.equals("attempt 1"), body);
      check(Client.send(context, "/orders?a=1", form("coffee")).statusCode() == 422);
    }
  }
}

/** A codec, a payload, exact numbers and a redirect, without scopes. */
@EnableAutoConfiguration
class JavaV3 {
  @Bean
  static Codec<String> text() {
    return Codec.TEXT;
  }

  /** Responds to every request, after the idempotency filter and before any controller. */
  @Bean
  static MappedInterceptor routes() {
    return new MappedInterceptor(
        null,
        new HandlerInterceptor() {
          @Override
          public boolean preHandle(HttpServletRequest in, HttpServletResponse out, Object handler) {
            out.setStatus(stored(in.getRequestURI().equals("/moved") ? 308 : 201));
            out.setHeader("Location", "/orders");
            return false;
          }
        });
  }

  @Idempotent(
      key = "charge-#{#id}",
      scope = "",
      payload = "#{#id}",
      codec = "text",
      onLeaseOver = OnLeaseOver.TAKE_OVER)
  public String charge(long id, UUID ignored) {
    return stored("thé");
  }

  @Idempotent(key = "count-#{#days.size()}", scope = "", onLeaseOver = OnLeaseOver.TAKE_OVER)
  public Map<String, Object> count(Set<DayOfWeek> days) {
    return stored(Map.of("days", (long) days.size()));
  }

  static void replay() throws Exception {
    String properties =
        """
        --claimlock.tenant=stored-java --claimlock.http.shared=true
        --claimlock.http.paths=/** --claimlock.http.methods=PUT
        """;
    try (var context = Client.start(JavaV3.class, properties)) {
      var shop = context.getBean(JavaV3.class);
      check(shop.charge(7, UUID.randomUUID()).equals("thé"));
      check(shop.count(Set.of(DayOfWeek.values())).equals(Map.of("days", 7L)));
      var put =
          HttpRequest.newBuilder().header("Idempotency-Key", "k").PUT(BodyPublishers.noBody());
      check(Client.send(context, "/moved", put).statusCode() == 308);
      check(Client.send(context, "/orders", put).statusCode() == 201);
    }
  }
}
