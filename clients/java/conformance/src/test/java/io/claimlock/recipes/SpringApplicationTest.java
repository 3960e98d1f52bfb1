package io.claimlock.recipes;

import static io.claimlock.StepCodec.LONG;
import static io.claimlock.StepCodec.TEXT;
import static io.claimlock.recipes.Servers.jdbc;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.fasterxml.jackson.databind.ObjectMapper;
import com.zaxxer.hikari.HikariDataSource;
import io.claimlock.CallPendingException;
import io.claimlock.CallPool;
import io.claimlock.Claim;
import io.claimlock.OnLeaseOver;
import io.claimlock.Resumable;
import io.claimlock.spring.ClaimlockAutoConfiguration;
import io.claimlock.spring.CurrentLease;
import io.claimlock.spring.Idempotent;
import io.claimlock.spring.JdbcTransaction;
import io.claimlock.spring.JpaTransaction;
import io.claimlock.spring.StepJson;
import io.claimlock.spring.web.IdempotencyFilter;
import jakarta.persistence.Entity;
import jakarta.persistence.EntityManager;
import jakarta.persistence.GeneratedValue;
import jakarta.persistence.Id;
import jakarta.servlet.http.HttpServletRequest;
import java.net.URI;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.IntStream;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Import;
import org.springframework.context.support.GenericApplicationContext;
import org.springframework.dao.DataAccessException;
import org.springframework.http.HttpStatus;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy;
import org.springframework.jdbc.datasource.lookup.IsolationLevelDataSourceRouter;
import org.springframework.retry.annotation.Backoff;
import org.springframework.retry.annotation.EnableRetry;
import org.springframework.retry.annotation.Retryable;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.interceptor.TransactionAspectSupport;
import org.springframework.web.bind.annotation.ExceptionHandler;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.ResponseStatus;
import org.springframework.web.bind.annotation.RestController;

/** Steps in an application with Spring Boot's defaults for JPA, which include open-in-view. */
@Timeout(120)
class SpringApplicationTest {
  private static final List<String> charges = new CopyOnWriteArrayList<>();
  private static ConfigurableApplicationContext context;
  private static Shop shop;
  private static EntityManager entities;
  private static CallPool calls;
  private static volatile Claim.StepFunction<Claim, Object, ?> handler;

  @Entity(name = "purchase")
  static class Purchase {
    @Id @GeneratedValue public Long id;
  }

  record Cart(long id) {}

  static class DeclinedException extends Exception {}

  @RestController
  static class Shop {
    @PostMapping("/checkout")
    public Object checkout(HttpServletRequest request) throws Exception {
      return handler.apply(IdempotencyFilter.requireClaim(request));
    }

    @ExceptionHandler(DeclinedException.class)
    @ResponseStatus(HttpStatus.PAYMENT_REQUIRED)
    public void declined() {}

    @ExceptionHandler
    @ResponseStatus(HttpStatus.INTERNAL_SERVER_ERROR)
    public String failed(Exception e) {
      return e.toString();
    }

    @Transactional
    public <T> T transaction(Callable<T> work) throws Exception {
      return work.call();
    }

    @Idempotent(
        key = "#{#key}",
        scope = "",
        payload = "#{#key}",
        onLeaseOver = OnLeaseOver.TAKE_OVER)
    @Retryable(retryFor = CallPendingException.class, backoff = @Backoff(1))
    public Long runTwice(String key, Resumable<Cart, Long> checkout) throws Exception {
      return checkout.run(CurrentLease.claim(), calls, new Cart(7));
    }

    @Retryable(retryFor = DataAccessException.class, backoff = @Backoff(1))
    public <T> T retry(Callable<T> work) throws Exception {
      return work.call();
    }
  }

  @EnableAutoConfiguration
  @EnableRetry
  @Import(Shop.class)
  static class Application {}

  @BeforeAll
  static void start() {
    context =
        SpringApplication.run(
            Application.class,
            "--server.port=0",
            "--spring.datasource.url=" + Servers.URL,
            "--spring.datasource.hikari.connection-timeout=3000",
            "--spring.jpa.hibernate.ddl-auto=update",
            "--spring.flyway.enabled=false",
            "--spring.liquibase.enabled=false",
            "--management.endpoint.health.show-details=always",
            "--claimlock.endpoint=" + Servers.server.endpoint(),
            "--claimlock.call-pool-size=2",
            "--claimlock.http.paths=/checkout",
            "--claimlock.http.shared=true",
            "--claimlock.http.on-lease-over=take-over");
    shop = context.getBean(Shop.class);
    entities = context.getBean(EntityManager.class);
    calls = context.getBean(CallPool.class);
  }

  @AfterAll
  static void stop() {
    context.close();
    assertThatThrownBy(() -> calls.execute("SELECT 1", List.of())).hasMessageContaining("closed");
  }

  @BeforeEach
  void reset() {
    charges.clear();
    jdbc.update("DELETE FROM purchase");
  }

  private static CompletableFuture<HttpResponse<String>> send(String method, String path) {
    String port = context.getEnvironment().getProperty("local.server.port");
    var request =
        HttpRequest.newBuilder(URI.create("http://127.0.0.1:" + port + path))
            .header("Idempotency-Key", UUID.randomUUID().toString())
            .method(method, HttpRequest.BodyPublishers.noBody());
    return Bank.HTTP.sendAsync(request.build(), HttpResponse.BodyHandlers.ofString());
  }

  private static String charge(Claim claim, CallPool pool) throws Exception {
    return claim.callOnceOn(pool, "charge", TEXT, r -> "" + charges.add(r), r -> Optional.empty());
  }

  private static Purchase insert() {
    var purchase = new Purchase();
    entities.persist(purchase);
    return purchase;
  }

  private static int rows() {
    return jdbc.queryForObject("SELECT count(*) FROM purchase", Integer.class);
  }

  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void openInView(boolean hasOwnPool) {
    CallPool pool =
        hasOwnPool
            ? calls
            : CallPool.of(context.getBean(DataSource.class))
                .starvationTimeout(Duration.ofMillis(250));
    var poolIsFull = new CountDownLatch(10);
    handler =
        claim -> {
          entities.find(Purchase.class, 0L);
          poolIsFull.countDown();
          poolIsFull.await();
          return charge(claim, pool);
        };
    var replies = IntStream.range(0, 20).mapToObj(i -> send("POST", "/checkout")).toList();
    var failures =
        replies.stream()
            .map(CompletableFuture::join)
            .filter(r -> r.statusCode() != 200)
            .map(HttpResponse::body)
            .toList();
    assertThat(failures.isEmpty()).as("%s", failures).isEqualTo(hasOwnPool);
    assertThat(failures).allMatch(body -> body.contains("pool starvation"));
    assertThat(charges).hasSize(20 - failures.size());
  }

  private static ConfigurableApplicationContext startWith(DataSource primary, int size) {
    return new SpringApplicationBuilder(ClaimlockAutoConfiguration.class)
        .web(WebApplicationType.NONE)
        .initializers((GenericApplicationContext beans) ->
            beans.registerBean(DataSource.class, () -> primary))
        .run("--claimlock.call-pool-size=" + size);
  }

  @Test
  void callPoolCopiesOnlyOneHikariPool() throws Exception {
    try (var primary = Servers.hikari(1, Duration.ZERO)) {
      primary.setAutoCommit(false);
      primary.setSchema("pg_catalog");
      try (var beans = startWith(new LazyConnectionDataSourceProxy(primary), 1)) {
        assertThat(beans.getBean(CallPool.class).execute("SELECT current_schema", List.of()))
            .isEqualTo("pg_catalog");
      }
      assertThatThrownBy(() -> startWith(primary, 0)).hasMessageContaining("at least 1");
      var routing = new IsolationLevelDataSourceRouter();
      routing.setTargetDataSources(Map.of());
      routing.setDefaultTargetDataSource(primary);
      for (DataSource other : List.of(routing, new DriverManagerDataSource(Servers.URL))) {
        assertThatThrownBy(() -> startWith(other, 1)).hasMessageContaining("single HikariCP pool");
      }
    }
  }

  @Test
  void callPoolLeavesTheDataSourceAlone() {
    assertThat(context.getBeanNamesForType(DataSource.class)).containsExactly("dataSource");
    assertThat(context.getBean(HikariDataSource.class).getMaximumPoolSize()).isEqualTo(10);
    assertThat(send("GET", "/actuator/health/db").join().body())
        .contains("UP", "PostgreSQL")
        .doesNotContain("components");
  }

  /**
   * Without a failed step, Spring commits as usual. A caught failure must not pass for a commit.
   */
  @ParameterizedTest
  @CsvSource({
    "thrown, 402, 0",
    "nested, 402, 0",
    "replaced, 402, 0",
    "no step, 402, 1",
    "caught, 500, 0"
  })
  void checkedException(String kind, int status, int rows) {
    handler =
        claim -> {
          Callable<Long> step =
              () ->
                  claim.once(
                      new JpaTransaction(entities),
                      "order",
                      LONG,
                      () -> {
                        insert();
                        throw new DeclinedException();
                      });
          return shop.transaction(() -> {
            insert();
            try {
              return switch (kind) {
                case "no step" -> throw new DeclinedException();
                case "nested" -> shop.transaction(step);
                default -> step.call();
              };
            } catch (DeclinedException e) {
              if (kind.equals("caught")) {
                return 0L;
              }
              throw kind.equals("replaced") ? new DeclinedException() : e;
            }
          });
        };
    HttpResponse<String> reply = send("POST", "/checkout").join();
    assertThat(reply.statusCode()).as(reply.body()).isEqualTo(status);
    assertThat(rows()).isEqualTo(rows);
  }

  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void retryAfterDeadlock(boolean repeatsOnlyTheTransaction) {
    var template = context.getBean(JdbcTemplate.class);
    var tries = new AtomicInteger();
    Claim.StepWork<Long, RuntimeException> work =
        () -> {
          if (tries.incrementAndGet() == 1) {
            template.execute("DO 'BEGIN RAISE deadlock_detected; END'");
          }
          return insert().id;
        };
    handler =
        claim -> {
          Callable<Long> order =
              () ->
                  shop.transaction(
                      () -> claim.once(new JdbcTransaction(template), "order", LONG, work));
          Callable<Long> both =
              () -> {
                charge(claim, calls);
                return repeatsOnlyTheTransaction ? shop.retry(order) : order.call();
              };
          return repeatsOnlyTheTransaction ? both.call() : shop.retry(both);
        };
    HttpResponse<String> reply = send("POST", "/checkout").join();
    assertThat(charges).hasSize(1);
    assertThat(rows()).isEqualTo(repeatsOnlyTheTransaction ? 1 : 0);
    assertThat(reply.statusCode()).isEqualTo(repeatsOnlyTheTransaction ? 200 : 500);
    if (!repeatsOnlyTheTransaction) {
      assertThat(reply.body()).contains("retry wrapper", "try number");
    }
  }

  /** The first run's order is lost without an error, and a resumer or a retry creates it. */
  @ParameterizedTest
  @ValueSource(strings = {"rollback-only", "outer transaction", "annotations"})
  void resumableFunction(String kind) throws Exception {
    var tries = new AtomicInteger();
    Resumable.Body<Cart, Long> body =
        (steps, cart) -> {
          steps.callOnceOn(calls, "charge", TEXT, r -> "" + charges.add(r), r -> Optional.empty());
          return shop.transaction(() -> {
            if (tries.incrementAndGet() == 1 && !kind.equals("outer transaction")) {
              TransactionAspectSupport.currentTransactionStatus().setRollbackOnly();
            }
            return steps.once(new JpaTransaction(entities), "order", LONG, () -> insert().id);
          });
        };
    var checkout = Resumable.of(kind, StepJson.of(Cart.class, new ObjectMapper()), LONG, body);
    if (kind.equals("annotations")) {
      assertThat(shop.runTwice(kind, checkout)).isPositive();
    } else {
      handler =
          claim -> {
            Callable<Long> run = () -> checkout.run(claim, calls, new Cart(7));
            return kind.equals("outer transaction") ? shop.transaction(run) : run.call();
          };
      assertThat(send("POST", "/checkout").join().statusCode()).isEqualTo(409);
      jdbc.update("UPDATE claimlock_resumables SET due_at = now() WHERE name = ?", kind);
      assertThat(checkout.resume(calls).finished()).isOne();
    }
    assertThat(charges).hasSize(1);
    assertThat(rows()).isOne();
  }

  @Test
  void entityResultIsDetached() {
    var tx = new JpaTransaction(entities);
    handler =
        claim ->
            shop.transaction(() ->
                entities.contains(
                    claim.once(
                        tx, "order", StepJson.of(Purchase.class), SpringApplicationTest::insert)));
    assertThat(send("POST", "/checkout").join().body()).isEqualTo("false");
    assertThat(rows()).isOne();
  }
}
