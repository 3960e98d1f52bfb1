package io.claimlock.spring;

import static io.claimlock.OnLeaseOver.MARK_UNCERTAIN;
import static io.claimlock.StepCodec.LONG;
import static io.claimlock.StepCodec.TEXT;
import static io.claimlock.spring.Shop.takeOver;
import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatIllegalStateException;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowable;

import com.google.common.base.Throwables;
import com.zaxxer.hikari.HikariDataSource;
import io.claimlock.CallPendingException;
import io.claimlock.Claim;
import io.claimlock.ClaimOptions;
import io.claimlock.ClaimRejectedException;
import io.claimlock.ClaimResult;
import io.claimlock.Claimlock;
import io.claimlock.ClaimlockException;
import io.claimlock.Codec;
import io.claimlock.Fenceable;
import io.claimlock.LeadOptions;
import io.claimlock.LeaseLostException;
import io.claimlock.LockOptions;
import io.claimlock.Names;
import io.claimlock.NoEffectException;
import io.claimlock.SqlExecutor;
import io.claimlock.StepCodec;
import io.claimlock.TestServer;
import io.claimlock.spring.web.IdempotencyFilter;
import io.claimlock.spring.web.IdempotencyOptions;
import jakarta.persistence.Entity;
import jakarta.persistence.EntityManager;
import jakarta.persistence.EntityManagerFactory;
import jakarta.persistence.Id;
import jakarta.servlet.http.HttpServletRequest;
import java.io.IOException;
import java.math.BigDecimal;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.FutureTask;
import javax.sql.DataSource;
import javax.sql.XAConnection;
import javax.sql.XADataSource;
import javax.transaction.xa.XAResource;
import javax.transaction.xa.Xid;
import org.assertj.core.api.ThrowableAssert.ThrowingCallable;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.extension.AfterEachCallback;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.EnumSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.beans.BeanWrapperImpl;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy;
import org.springframework.jdbc.datasource.SingleConnectionDataSource;
import org.springframework.jdbc.datasource.TransactionAwareDataSourceProxy;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;
import org.springframework.orm.jpa.SharedEntityManagerCreator;
import org.springframework.orm.jpa.persistenceunit.PersistenceManagedTypes;
import org.springframework.orm.jpa.support.OpenEntityManagerInViewFilter;
import org.springframework.orm.jpa.vendor.HibernateJpaVendorAdapter;
import org.springframework.security.config.annotation.web.builders.HttpSecurity;
import org.springframework.security.core.Authentication;
import org.springframework.security.oauth2.jwt.Jwt;
import org.springframework.security.oauth2.server.resource.authentication.JwtAuthenticationToken;
import org.springframework.security.web.SecurityFilterChain;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;

/**
 * Steps and fences with each driver and each source of claims. tests/system/effects has the rules.
 */
@Timeout(60)
class EffectsTest {
  private static final HttpClient http = HttpClient.newHttpClient();
  private static final HikariDataSource pool = new HikariDataSource();
  private static final JdbcTemplate jdbc = new JdbcTemplate(pool);
  private static final List<Throwable> errors = new CopyOnWriteArrayList<>();
  private static Process postgres;
  private static TestServer server;
  private static ConfigurableApplicationContext context;
  private static Claimlock client;
  private static EntityManager entities;
  private static Service service;
  private static volatile Body<Claim> handler;
  private static volatile String key;

  interface Body<A> {
    String run(A argument) throws Exception;
  }

  enum Driver {
    JDBC,
    SPRING_JDBC,
    JPA;

    String transaction(Body<SqlExecutor<?>> body) throws Exception {
      if (this != JDBC) {
        return this == JPA ? service.jpa(body) : service.jdbc(body);
      }
      try (Connection connection = pool.getConnection()) {
        connection.setAutoCommit(false);
        String result = body.run(SqlExecutor.of(connection));
        connection.commit();
        return result;
      }
    }

    String insert(SqlExecutor<?> tx) throws Exception {
      var row = new Purchase();
      switch (this) {
        case JDBC -> tx.execute("INSERT INTO purchase VALUES (?)", List.of(row.id));
        case SPRING_JDBC -> jdbc.update("INSERT INTO purchase VALUES (?)", row.id);
        case JPA -> entities.persist(row);
      }
      return row.id;
    }

    String once(Claim claim) throws Exception {
      return transaction(tx -> claim.once(tx, "order", TEXT, () -> insert(tx)));
    }

    String fenced(Fenceable holder) throws Exception {
      return transaction(tx -> {
        holder.fence(tx);
        return insert(tx);
      });
    }
  }

  @Entity(name = "purchase")
  static class Purchase {
    @Id String id = "27\" \\ é " + UUID.randomUUID();
  }

  @RestController
  static class Service {
    @Transactional("jdbcManager")
    public String jdbc(Body<SqlExecutor<?>> body) throws Exception {
      return body.run(new JdbcTransaction(jdbc));
    }

    @Transactional("jpaManager")
    public String jpa(Body<SqlExecutor<?>> body) throws Exception {
      return body.run(new JpaTransaction(entities));
    }

    @Transactional("jpaManager")
    @Idempotent(key = "#{#p0}", scope = "", onLeaseOver = MARK_UNCERTAIN)
    public String annotated(String id) throws Exception {
      return handler.run(CurrentLease.claim());
    }

    @PostMapping({"/blocking", "/unprotected"})
    public String blocking(HttpServletRequest request) throws Exception {
      return handler.run(IdempotencyFilter.requireClaim(request));
    }

    @PostMapping("/async")
    public Callable<String> async(HttpServletRequest request) {
      return () -> blocking(request);
    }
  }

  @EnableAutoConfiguration
  @EnableTransactionManagement
  @Import(Service.class)
  static class Application {
    @Bean
    LocalContainerEntityManagerFactoryBean entityManagerFactory() {
      var factory = new LocalContainerEntityManagerFactoryBean();
      factory.setDataSource(pool);
      factory.setJpaVendorAdapter(new HibernateJpaVendorAdapter());
      factory.setManagedTypes(PersistenceManagedTypes.of(Purchase.class.getName()));
      return factory;
    }

    @Bean
    JpaTransactionManager jpaManager(EntityManagerFactory factory) {
      return new JpaTransactionManager(factory);
    }

    /** Spring Boot enables this by default with its JPA starter. */
    @Bean
    OpenEntityManagerInViewFilter openInView() {
      return new OpenEntityManagerInViewFilter();
    }

    @Bean
    JdbcTransactionManager jdbcManager() {
      return new JdbcTransactionManager(pool);
    }

    @Bean
    IdempotencyOptions.Customizer hook() {
      return options -> options.onError((error, request) -> errors.add(error));
    }

    @Bean
    SecurityFilterChain security(HttpSecurity security) throws Exception {
      return security
          .oauth2ResourceServer(
              server -> server.authenticationManagerResolver(request -> Application::user))
          .build();
    }

    /** The bearer token is the issuer. */
    private static Authentication user(Authentication bearer) {
      var jwt = Jwt.withTokenValue("t").header("alg", "RS256").issuer(bearer.getName()).build();
      return new JwtAuthenticationToken(jwt, List.of(), "anna");
    }
  }

  @RegisterExtension
  static final AfterEachCallback SERVER_LOG =
      test ->
          test.getExecutionException().ifPresent(e -> e.addSuppressed(new Exception(server.log())));

  @BeforeAll
  static void start() throws IOException {
    postgres =
        new ProcessBuilder("../../../tests/system/effects/postgres.sh")
            .redirectError(ProcessBuilder.Redirect.INHERIT)
            .start();
    String url = postgres.inputReader(UTF_8).readLine();
    server = TestServer.throwaway("--ledger-url", url);
    pool.setJdbcUrl("jdbc:" + url.replace("postgres@", ""));
    pool.setUsername("postgres");
    jdbc.execute("CREATE TABLE purchase (id text PRIMARY KEY)");
    context =
        SpringApplication.run(
            Application.class,
            "--server.address=127.0.0.1",
            "--server.port=0",
            "--claimlock.endpoint=" + server.endpoint(),
            "--claimlock.http.paths=/blocking,/async",
            "--claimlock.http.on-lease-over=take-over");
    client = context.getBean(Claimlock.class);
    service = context.getBean(Service.class);
    entities =
        SharedEntityManagerCreator.createSharedEntityManager(
            context.getBean(EntityManagerFactory.class));
  }

  @AfterAll
  static void stop() throws Exception {
    try (var _ = postgres.getOutputStream();
        pool) {
      context.close();
      server.close();
    }
    postgres.waitFor();
  }

  @BeforeEach
  void reset() {
    key = UUID.randomUUID().toString();
    errors.clear();
    jdbc.update("DELETE FROM purchase");
  }

  /** Leaves the claim unfinished, so that the next attempt takes over. */
  private static String attempt(Body<Claim> body) throws Exception {
    try (var claim = (Claim) client.claim(takeOver(key))) {
      return body.run(claim);
    }
  }

  private static List<String> rows() {
    return jdbc.queryForList("SELECT id FROM purchase", String.class);
  }

  private static String never() {
    throw new AssertionError("the work must not run");
  }

  /** The call times out, and the next attempt finds it. */
  private static String charge(Claim claim) throws SQLException {
    return claim.callOnce(
        pool,
        "charge",
        TEXT,
        reference -> {
          throw new IOException("timeout");
        },
        reference -> Optional.of("paid"));
  }

  private static Body<Claim> afterPending(String action) {
    return claim -> {
      assertThatThrownBy(() -> charge(claim)).isInstanceOf(CallPendingException.class);
      switch (action) {
        case "throw" -> throw new NoEffectException("declined");
        case "complete" -> claim.complete(null);
        case "abandon" -> claim.abandon(Claim.Effect.NONE, "declined");
        case "repeat" -> charge(claim);
        default -> {}
      }
      return "declined";
    };
  }

  private static void assertRefused(String hint, ThrowingCallable code) {
    assertThatIllegalStateException().isThrownBy(code).withMessageContaining(hint);
  }

  private static void assertRejected(Class<? extends ClaimResult> type, ThrowingCallable code) {
    assertThat(((ClaimRejectedException) catchThrowable(code)).result()).isInstanceOf(type);
  }

  private static EntityManager entitiesOn(DataSource source) {
    var factory = new Application().entityManagerFactory();
    factory.setDataSource(source);
    factory.afterPropertiesSet();
    return SharedEntityManagerCreator.createSharedEntityManager(factory.getObject());
  }

  private static HttpResponse<String> post(String path, String issuer) throws Exception {
    String port = context.getEnvironment().getProperty("local.server.port");
    var request =
        HttpRequest.newBuilder(URI.create("http://127.0.0.1:" + port + path))
            .headers("Authorization", "Bearer " + issuer, "Idempotency-Key", key)
            .POST(HttpRequest.BodyPublishers.noBody());
    return http.send(request.build(), HttpResponse.BodyHandlers.ofString());
  }

  @ParameterizedTest
  @EnumSource
  void commitsAndReplays(Driver driver) throws Exception {
    String id = attempt(driver::once);
    assertThat(attempt(driver::once)).isEqualTo(id);
    assertThat(rows()).containsExactly(id);
  }

  @ParameterizedTest
  @EnumSource
  void retriesAfterRollback(Driver driver) throws Exception {
    try (var claim = (Claim) client.claim(takeOver(key))) {
      Body<SqlExecutor<?>> failing =
          tx -> {
            claim.once(tx, "order", TEXT, () -> driver.insert(tx));
            // JPA has flushed.
            assertThat(tx.execute("SELECT count(*) FROM purchase", List.of())).isEqualTo("1");
            throw new ArithmeticException();
          };
      assertThatThrownBy(() -> driver.transaction(failing)).isInstanceOf(ArithmeticException.class);
      String id = driver.once(claim);
      assertThat(rows()).containsExactly(id);
      claim.complete(null);
    }
  }

  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void noWriteAfterRollback(boolean restoresAutocommit) throws Exception {
    try (Connection owner = pool.getConnection()) {
      owner.setAutoCommit(false);
      Claim.StepFunction<Connection, Long, SQLException> work =
          tx -> {
            try (var insert = tx.prepareStatement("INSERT INTO purchase VALUES ('late')")) {
              assertThat(insert.executeUpdate()).isOne();
              // What the connection's owner does when it stops waiting for this thread.
              owner.rollback();
              owner.setAutoCommit(restoresAutocommit);
              return insert.executeLargeUpdate();
            } finally {
              owner.setAutoCommit(true);
            }
          };
      assertRefused("transaction", () -> attempt(claim -> "" + claim.once(owner, "a", LONG, work)));
    }
    assertThat(rows()).isEmpty();
  }

  /** No other thread can then end the transaction during the step. */
  @ParameterizedTest
  @EnumSource(names = {"SPRING_JDBC", "JPA"})
  void refusesAnotherThread(Driver driver) {
    Body<SqlExecutor<?>> body =
        tx -> {
          var step =
              new FutureTask<>(
                  () -> attempt(claim -> claim.once(tx, "a", TEXT, EffectsTest::never)));
          new Thread(step).start();
          return step.get();
        };
    assertThatThrownBy(() -> driver.transaction(body)).hasMessageContaining("no open transaction");
  }

  private static void completeInSql(Claim claim) {
    String sql = "SELECT claimlock.complete_response('default', '', ?, ?, 200, body => '\"SQL\"')";
    jdbc.queryForList(sql, key, claim.token());
  }

  @Test
  void annotatedCompletesInSql() throws Exception {
    handler =
        claim -> {
          String id = Driver.JPA.insert(null);
          completeInSql(claim);
          return id;
        };
    String id = service.annotated(key);
    assertThat(service.annotated(key)).isEqualTo("SQL");
    assertThat(rows()).containsExactly(id);
  }

  @Test
  void noProgressAfterCompletionInSql() {
    try (var claim = (Claim) client.claim(takeOver(key))) {
      completeInSql(claim);
      assertThatThrownBy(() -> claim.saveCheckpoint(new byte[1]))
          .isInstanceOf(LeaseLostException.class);
      assertThatThrownBy(() -> Driver.JDBC.once(claim)).isInstanceOf(LeaseLostException.class);
      assertThat(claim.isLost()).isFalse();
    }
  }

  /** By default, Spring tries to commit after a checked exception. */
  @ParameterizedTest
  @EnumSource
  void checkedExceptionCommitsNothing(Driver driver) {
    handler =
        claim ->
            driver.transaction(tx ->
                claim.once(
                    tx,
                    "order",
                    TEXT,
                    () -> {
                      throw new IOException(driver.insert(tx));
                    }));
    assertThatThrownBy(() -> attempt(handler)).isInstanceOf(IOException.class);
    assertThat(rows()).isEmpty();
  }

  @ParameterizedTest
  @EnumSource
  void rollbackInCallbackCommitsNothing(Driver driver) {
    handler =
        claim ->
            driver.transaction(tx ->
                claim.once(
                    tx,
                    "order",
                    TEXT,
                    () -> {
                      tx.execute("ROLLBACK", List.of());
                      return driver.insert(tx);
                    }));
    assertRefused("transaction", () -> attempt(handler));
    assertThat(rows()).isEmpty();
  }

  @ParameterizedTest
  @EnumSource
  void mapsDatabaseErrors(Driver driver) throws Exception {
    attempt(driver::once);
    try (Connection other = pool.getConnection()) {
      other.setAutoCommit(false);
      SqlExecutor.of(other)
          .execute("SELECT id FROM claimlock_effects WHERE key = ? FOR UPDATE", List.of(key));
      assertRejected(ClaimResult.InFlight.class, () -> attempt(driver::once));
    }
    jdbc.update("UPDATE claimlock_effects SET request = '' WHERE key = ?", key);
    assertRejected(ClaimResult.Mismatch.class, () -> attempt(driver::once));

    Body<SqlExecutor<?>> readOnly =
        tx -> {
          tx.execute("SET TRANSACTION READ ONLY", List.of());
          return attempt(claim -> claim.once(tx, "order", TEXT, EffectsTest::never));
        };
    Throwable error = catchThrowable(() -> driver.transaction(readOnly));
    assertThat(error).isNotInstanceOfAny(ClaimlockException.class, IllegalStateException.class);
    assertThat(((SQLException) Throwables.getRootCause(error)).getSQLState()).isEqualTo("25006");
  }

  /** The step's record would be rolled back when Spring closes the second connection. */
  @ParameterizedTest
  @CsvSource({
    "SPRING_JDBC, template", "SPRING_JDBC, used template", "SPRING_JDBC, proxy",
        "SPRING_JDBC, entities",
    "JPA, template", "JPA, used template", "JPA, proxy", "JPA, entities"
  })
  void refusesSecondPool(Driver driver, String kind) {
    try (var second = new HikariDataSource();
        var lock = client.lock(LockOptions.resource(key))) {
      pool.copyStateTo(second);
      second.setAutoCommit(false);
      second.setMinimumIdle(0);
      var template =
          new JdbcTemplate(
              kind.equals("proxy") ? new TransactionAwareDataSourceProxy(second) : second);
      SqlExecutor<?> other =
          kind.equals("entities")
              ? new JpaTransaction(entitiesOn(second))
              : new JdbcTransaction(template);
      Body<SqlExecutor<?>> body =
          tx -> {
            if (kind.equals("used template")) {
              template.execute("SELECT 1");
            }
            assertRefused("transaction", () -> lock.fence(other));
            return attempt(claim -> claim.once(other, "order", TEXT, () -> driver.insert(tx)));
          };
      assertRefused("transaction", () -> driver.transaction(body));
    }
    assertThat(rows()).isEmpty();
  }

  @ParameterizedTest
  @EnumSource(names = {"SPRING_JDBC", "JPA"})
  void acceptsProxyOfOwnPool(Driver driver) throws Exception {
    var source = new LazyConnectionDataSourceProxy(new TransactionAwareDataSourceProxy(pool));
    var proxy = new JdbcTransaction(new JdbcTemplate(source));
    handler =
        claim ->
            driver.transaction(
                tx -> claim.once(proxy, "order", TEXT, () -> Driver.SPRING_JDBC.insert(tx)));
    assertThat(List.of(attempt(handler))).containsExactly(attempt(handler)).isEqualTo(rows());
  }

  /** Does what a JTA transaction manager does: it enlists the connection without telling Spring. */
  @Test
  void acceptsDistributedTransaction() throws Exception {
    // By name, because the compiler warns about this class's annotations.
    var source = new BeanWrapperImpl(Class.forName("org.postgresql.xa.PGXADataSource"));
    source.setPropertyValue("url", pool.getJdbcUrl());
    XAConnection xa = ((XADataSource) source.getWrappedInstance()).getXAConnection("postgres", "");
    Xid id =
        new Xid() {
          @Override
          public int getFormatId() {
            return 1;
          }

          @Override
          public byte[] getGlobalTransactionId() {
            return key.getBytes(UTF_8);
          }

          @Override
          public byte[] getBranchQualifier() {
            return new byte[1];
          }
        };
    TransactionSynchronizationManager.setActualTransactionActive(true);
    try {
      var tx =
          new JdbcTransaction(
              new JdbcTemplate(new SingleConnectionDataSource(xa.getConnection(), true)));
      xa.getXAResource().start(id, XAResource.TMNOFLAGS);
      String row = attempt(claim -> claim.once(tx, "order", TEXT, () -> Driver.JDBC.insert(tx)));
      xa.getXAResource().end(id, XAResource.TMSUCCESS);
      xa.getXAResource().commit(id, true);
      assertThat(rows()).containsExactly(row);
    } finally {
      TransactionSynchronizationManager.setActualTransactionActive(false);
      xa.close();
    }
  }

  @ParameterizedTest
  @CsvSource({
    "autocommit, transaction",
    "pool, transaction",
    "jdbc, transaction",
    "jpa, transaction",
    "h2, PostgreSQL"
  })
  void refusesWrongConnection(String kind, String hint) throws Exception {
    try (var lock = client.lock(LockOptions.resource(key));
        var connection =
            kind.equals("h2")
                ? DriverManager.getConnection("jdbc:h2:mem:")
                : pool.getConnection()) {
      SqlExecutor<?> db =
          switch (kind) {
            case "pool" -> SqlExecutor.of(pool);
            case "jdbc" -> new JdbcTransaction(jdbc);
            case "jpa" -> new JpaTransaction(entities);
            default -> SqlExecutor.of(connection);
          };
      assertRefused(hint, () -> attempt(claim -> claim.once(db, "a", TEXT, EffectsTest::never)));
      assertRefused(hint, () -> lock.fence(db));
    }
  }

  @ParameterizedTest
  @EnumSource
  void refusesMissingSchema(Driver driver) {
    Body<SqlExecutor<?>> body =
        tx -> {
          tx.execute("SET LOCAL search_path = ''", List.of());
          return attempt(claim -> claim.once(tx, "order", TEXT, EffectsTest::never));
        };
    assertRefused("claimlock schema", () -> driver.transaction(body));
  }

  @ParameterizedTest
  @EnumSource
  void callNeedsItsOwnConnection(Driver driver) throws Exception {
    Body<SqlExecutor<?>> call =
        db ->
            attempt(claim ->
                claim.callOnce(db, "charge", TEXT, r -> never(), r -> Optional.empty(), null));
    assertRefused("autocommit", () -> driver.transaction(call));
    if (driver != Driver.JDBC) {
      var proxy = SqlExecutor.of(new TransactionAwareDataSourceProxy(pool));
      assertRefused("autocommit", () -> driver.transaction(tx -> call.run(proxy)));
    }
    // The intent survives the rollback of the surrounding transaction.
    assertThatThrownBy(() -> driver.transaction(tx -> attempt(EffectsTest::charge)))
        .isInstanceOf(CallPendingException.class);
    assertThat(attempt(EffectsTest::charge)).isEqualTo("paid");
    assertThat(call.run(SqlExecutor.of(pool))).isEqualTo("paid");
  }

  @Test
  void refusesMissingRecover() {
    assertThatThrownBy(() -> attempt(claim -> claim.callOnce(pool, "a", TEXT, r -> never(), null)))
        .isInstanceOf(NullPointerException.class);
  }

  @Test
  void nestedNoEffectIsPending() {
    Claim.StepFunction<String, String, ?> run =
        reference ->
            client
                .idempotent(
                    takeOver(reference),
                    Codec.TEXT,
                    inner -> {
                      throw new NoEffectException("refused");
                    })
                .value();
    handler = claim -> claim.callOnce(pool, "a", TEXT, run, r -> Optional.empty());
    assertThatThrownBy(() -> attempt(handler)).isInstanceOf(CallPendingException.class);
  }

  @Test
  void runningCallPreventsCompletion() throws Exception {
    try (var claim = (Claim) client.claim(takeOver(key))) {
      Claim.StepFunction<String, Long, ?> run =
          reference -> {
            assertThat(pool.getHikariPoolMXBean().getActiveConnections()).isZero();
            assertThatThrownBy(() -> claim.complete(null))
                .isInstanceOf(ClaimRejectedException.class);
            return 7L;
          };
      assertThat(claim.callOnce(pool, "a", LONG, run, r -> Optional.empty())).isEqualTo(7);
      assertThatThrownBy(() -> claim.complete(null)).isInstanceOf(ClaimRejectedException.class);
      assertThatThrownBy(() -> charge(claim)).isInstanceOf(LeaseLostException.class);
    }
  }

  @ParameterizedTest
  @EnumSource
  void fences(Driver driver) throws Exception {
    var first = LockOptions.resource(key + "a");
    var second = LockOptions.resource(key + "b");
    client.lead(LeadOptions.of(first), driver::fenced);
    var lock = client.lock(first);
    driver.fenced(lock);
    lock.close();
    assertThatThrownBy(() -> driver.fenced(lock)).isInstanceOf(LeaseLostException.class);
    try (var group = client.lockAll(List.of(first, second), Duration.ZERO)) {
      driver.fenced(group);
      jdbc.update("UPDATE claimlock_fences SET token = token + 1 WHERE resource = ?", key + "b");
      assertThatThrownBy(() -> driver.fenced(group)).isInstanceOf(LeaseLostException.class);
    }
    try (var group = client.lockAll(List.of(first, second.shared(0)), Duration.ZERO)) {
      assertRefused("SHARED", () -> driver.fenced(group));
    }
    assertThat(rows()).hasSize(3);
  }

  @Test
  void bothFormsOfANameAndAnAdoptedLockShareAFence() throws Exception {
    String hashed = Names.toAscii(key + "ë");
    String query = "SELECT token FROM claimlock_fences WHERE resource = ?";
    for (String name : List.of(key + "ë", hashed)) {
      try (var lock = client.lock(LockOptions.resource(name))) {
        Driver.JDBC.fenced(lock);
        assertThat(jdbc.queryForList(query, Long.class, hashed))
            .containsExactly(lock.fencingToken());
      }
    }
    var first = client.lock(LockOptions.resource(key + "ë").fixedLease(Duration.ofSeconds(50)));
    try (var adopted = client.adoptLock(first.handOver())) {
      assertThatThrownBy(() -> Driver.JDBC.fenced(first)).hasMessageContaining("RELEASED");
      Driver.JDBC.fenced(adopted);
      assertThat(jdbc.queryForList(query, Long.class, hashed))
          .containsExactly(adopted.fencingToken());
    }
  }

  @ParameterizedTest
  @ValueSource(strings = {"return", "throw", "complete", "abandon", "repeat"})
  void caughtPendingStoresNothing(String action) {
    handler = afterPending(action);
    var options = ClaimOptions.key(key).scope("direct").onLeaseOver(MARK_UNCERTAIN);
    List<ThrowingCallable> callers =
        List.of(
            () -> client.idempotent(options, Codec.TEXT, handler::run),
            () -> service.annotated(key));
    for (ThrowingCallable caller : callers) {
      assertThat(((CallPendingException) catchThrowable(caller)).result())
          .isInstanceOf(ClaimResult.InFlight.class);
      assertThat(((ClaimRejectedException) catchThrowable(caller)).result())
          .isInstanceOf(ClaimResult.Uncertain.class);
    }
  }

  @ParameterizedTest
  @CsvSource({"/blocking, return", "/blocking, throw", "/async, return", "/async, throw"})
  void filterReplacesPending(String path, String action) throws Exception {
    handler = afterPending(action);
    var response = post(path, "a");
    assertThat(response.statusCode()).isEqualTo(409);
    assertThat(response.headers().firstValue("Retry-After")).hasValue("1");
    assertThat(errors).singleElement().isInstanceOf(CallPendingException.class);
    handler = EffectsTest::charge;
    assertThat(post(path, "a").body()).isEqualTo("paid");
  }

  @Test
  void filterAbortsStreamedPending() throws Exception {
    handler = claim -> afterPending("return").run(claim).repeat(200_000);
    assertThatThrownBy(() -> post("/blocking", "a")).isInstanceOf(IOException.class);
    handler = EffectsTest::charge;
    assertThat(post("/blocking", "a").body()).isEqualTo("paid");
  }

  @Test
  void jpaWorksWithOpenInView() throws Exception {
    handler = Driver.JPA::once;
    String id = post("/blocking", "a").body();
    assertThat(rows()).containsExactly(id);
  }

  @Test
  void refusesAnotherIssuer() throws Exception {
    handler = EffectsTest::charge;
    assertThat(post("/blocking", "a").statusCode()).isEqualTo(409);
    assertThat(post("/blocking", "b").statusCode()).isEqualTo(422);
    assertThat(post("/blocking", "a").body()).isEqualTo("paid");
  }

  @Test
  void refusesRequestWithoutClaim() throws Exception {
    handler = claim -> "ran";
    assertThat(post("/unprotected", "a").statusCode()).isEqualTo(500);
  }

  @Test
  void jsonRestoresOrRefuses() {
    StepCodec<Object> codec = StepJson.of(Object.class);
    var value = Map.of("id", 7L, "price", new BigDecimal("1.5"));
    assertThat(codec.decoder().apply(codec.encoder().apply(value))).isEqualTo(value);
    assertThat(codec.decoder().apply(codec.encoder().apply(null))).isNull();
    assertThat(codec.decoder().apply(new StepCodec.Stored("7", "l"))).isEqualTo(7);
    assertRefused("UUID", () -> codec.encoder().apply(UUID.randomUUID()));
  }
}
