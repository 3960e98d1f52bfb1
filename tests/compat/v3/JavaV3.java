package compat;

import io.claimlock.*;
import io.claimlock.spring.Idempotent;
import jakarta.servlet.http.*;
import java.net.URI;
import java.net.http.*;
import java.time.*;
import java.util.*;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.annotation.Bean;
import org.springframework.web.servlet.HandlerInterceptor;
import org.springframework.web.servlet.handler.MappedInterceptor;

/**
 * Uses what commit fe242b28 added to the Java client. It is never edited.
 *
 * <p>It must replay the results and the redirect which that client stored with RECORD set.
 */
@EnableAutoConfiguration
public class JavaV3 {
  static final boolean RECORD = System.getenv("RECORD") != null;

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
            check(RECORD);
            out.setStatus(in.getRequestURI().equals("/moved") ? 308 : 201);
            out.setHeader("Location", "/orders");
            return false;
          }
        });
  }

  @Idempotent(key = "charge-#{#id}", payload = "#{#id}", codec = "text", onLeaseOver = OnLeaseOver.TAKE_OVER)
  public String charge(long id, UUID ignored) {
    check(RECORD);
    return "thé";
  }

  @Idempotent(key = "count-#{#days.size()}", onLeaseOver = OnLeaseOver.TAKE_OVER)
  public Map<String, Object> count(Set<DayOfWeek> days) {
    check(RECORD);
    return Map.of("days", (long) days.size());
  }

  static void check(boolean ok) {
    if (!ok) {
      throw new AssertionError();
    }
  }

  static int put(String port, String path) throws Exception {
    var request = HttpRequest.newBuilder(URI.create("http://127.0.0.1:" + port + path));
    request.header("Idempotency-Key", "k").PUT(HttpRequest.BodyPublishers.noBody());
    return HttpClient.newHttpClient().send(request.build(), HttpResponse.BodyHandlers.discarding()).statusCode();
  }

  public static void main(String[] args) throws Exception {
    String properties =
        """
        --server.address=127.0.0.1 --server.port=0 --logging.level.root=warn --spring.main.banner-mode=off
        --claimlock.tenant=stored-java --claimlock.call-timeout=60s --claimlock.http.shared=true
        --claimlock.http.paths=/** --claimlock.http.methods=PUT --claimlock.http.on-lease-over=take-over
        """;
    try (var context = SpringApplication.run(JavaV3.class, properties.split("\\s"))) {
      var shop = context.getBean(JavaV3.class);
      check(shop.charge(7, UUID.randomUUID()).equals("thé"));
      check(shop.count(Set.of(DayOfWeek.values())).equals(Map.of("days", 7L)));
      String port = context.getEnvironment().getProperty("local.server.port");
      check(put(port, "/moved") == 308 && put(port, "/orders") == 201);

      var client = context.getBean(Claimlock.class);
      var candidate = LeadOptions.of(LockOptions.resource("scheduler").holder("a")).grace(Duration.ofSeconds(1));
      Optional<Leader> observed = client.lead(candidate, term -> client.observe("scheduler").iterator().next());
      check(observed.orElseThrow().holder().equals("a"));
      var locks = List.of(LockOptions.resource("b"), LockOptions.resource("a").shared(2));
      try (var group = client.lockAll(locks, Duration.ofMinutes(1))) {
        check(client.leader("b").orElseThrow().fencingToken() == group.fencingTokens().get("b"));
      }
      check(client.withLocks(locks, Duration.ofMinutes(1), group -> !group.isLost()));
    }
  }
}
