package io.claimlock.recipes;

import static io.claimlock.StepCodec.TEXT;
import static io.claimlock.recipes.Servers.attempt;
import static io.claimlock.recipes.Servers.database;
import static io.claimlock.recipes.Servers.hikari;
import static io.claimlock.recipes.Servers.jdbc;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatIllegalStateException;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import io.claimlock.BoundExecutor;
import io.claimlock.CallException;
import io.claimlock.CallPendingException;
import io.claimlock.CallPool;
import io.claimlock.Claim;
import io.claimlock.Claimlock;
import io.claimlock.NoEffectException;
import io.claimlock.PoolExecutor;
import io.claimlock.SqlExecutor;
import io.claimlock.StepCodec;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.logging.Level;
import java.util.logging.Logger;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.jdbc.datasource.DelegatingDataSource;

/** What is specific to Java in late writes. tests/system/effects has the database faults. */
@Timeout(60)
class LateWriteTest {
  private static final Logger logger = Logger.getLogger("io.claimlock");

  private final String key = UUID.randomUUID().toString();
  private final List<String> log = new CopyOnWriteArrayList<>();
  private final Claimlock worker = new Claimlock(Servers.server.settings());
  private final Claim claim = (Claim) worker.claim(Servers.takeOver(key));
  private final AtomicBoolean isDown = new AtomicBoolean();

  @BeforeEach
  void captureLog() {
    logger.setLevel(Level.WARNING);
    logger.setFilter(entry -> log.add(entry.getMessage()));
  }

  @AfterEach
  void stop() {
    worker.close();
    logger.setFilter(null);
  }

  private static String charge(
      Claim claim, SqlExecutor<?> db, Claim.StepFunction<String, String, ?> run) throws Exception {
    return claim.callOnce(db, "charge", TEXT, run, r -> Optional.empty(), null);
  }

  private static String never(String reference) {
    throw new AssertionError("the call must not run");
  }

  /** Through a client that has none of the worker's late writes. */
  private String retryElsewhere() throws Exception {
    claim.close();
    return attempt(key, next -> charge(next, CallPool.of(database), r -> "retried"));
  }

  private boolean isPending() {
    return !jdbc.queryForList("SELECT id FROM claimlock_pending WHERE key = ?", key).isEmpty();
  }

  private String loggedStatement() {
    List<String> lines = log.stream().filter(line -> line.contains("SELECT")).toList();
    assertThat(lines).singleElement().asString().doesNotContain(key);
    return lines.get(0).substring(lines.get(0).indexOf("SELECT"));
  }

  /** Commits the intent, loses the reply, and then fails until the test ends the outage. */
  private PoolExecutor<SQLException> failingAfterIntent(DataSource source) {
    return (sql, parameters) -> {
      String reply = isDown.get() ? null : SqlExecutor.of(source).execute(sql, parameters);
      if (reply == null || sql.contains("claimlock_intend")) {
        isDown.set(true);
        throw new SQLException("connection lost", "08006");
      }
      return reply;
    };
  }

  @ParameterizedTest
  @ValueSource(strings = {"operator", "retry"})
  void closedConnection(String remedy) throws Exception {
    try (Connection connection = DriverManager.getConnection(Servers.URL)) {
      Claim.StepFunction<String, String, SQLException> run =
          reference -> {
            connection.close();
            throw new NoEffectException("refused");
          };
      assertThatThrownBy(() -> charge(claim, SqlExecutor.of(connection), run))
          .isInstanceOf(CallPendingException.class);
    }
    assertThat(isPending()).isTrue();
    if (remedy.equals("operator")) {
      jdbc.execute(loggedStatement());
      assertThat(retryElsewhere()).isEqualTo("retried");
    } else {
      assertThat(charge(claim, CallPool.of(database), r -> "paid")).isEqualTo("paid");
    }
  }

  private static SqlExecutor<SQLException> unmarked(SqlExecutor<SQLException> pool) {
    return (sql, parameters) -> pool.execute(sql, List.copyOf(parameters));
  }

  /** Closing makes a last try, unless the executor may belong to the handler. */
  @ParameterizedTest
  @ValueSource(strings = {"recovered", "down", "bound", "unmarked"})
  void closingTheClient(String state) throws Exception {
    SqlExecutor<SQLException> failing = failingAfterIntent(database);
    SqlExecutor<?> db =
        switch (state) {
          case "bound" -> (BoundExecutor<SQLException>) failing::execute;
          case "unmarked" -> unmarked(failing);
          default -> failing;
        };
    assertThatThrownBy(() -> charge(claim, db, LateWriteTest::never)).hasMessage("connection lost");
    isDown.set(state.equals("down"));
    worker.close();
    // Closing leaves the claim to expire, so another client abandons it.
    ((Claim) Servers.client.claim(Servers.takeOver(key).token(claim.token()))).close();
    assertThat(isPending()).isEqualTo(!state.equals("recovered"));
    if (isPending()) {
      jdbc.execute(loggedStatement());
    }
    assertThat(retryElsewhere()).isEqualTo("retried");
  }

  @Test
  void interruptBeforeTheCall() throws Exception {
    SqlExecutor<SQLException> db =
        (sql, parameters) -> {
          String reply = SqlExecutor.of(database).execute(sql, parameters);
          if (sql.contains("claimlock_confirm")) {
            Thread.currentThread().interrupt();
          }
          return reply;
        };
    assertThatThrownBy(() -> charge(claim, db, LateWriteTest::never))
        .isInstanceOf(CallException.class);
    assertThat(Thread.interrupted()).isTrue();
    assertThat(retryElsewhere()).isEqualTo("retried");
  }

  /** The pool is exhausted. A routing data source would send the late write to another tenant. */
  @ParameterizedTest
  @ValueSource(strings = {"same", "other URL", "other schema"})
  void interruptAfterTheCall(String route) throws Exception {
    boolean isRouted = !route.equals("same");
    jdbc.execute("CREATE SCHEMA IF NOT EXISTS other");
    Thread request = Thread.currentThread();
    var taken = new ArrayList<Connection>();
    try (var pool = hikari(1, Duration.ZERO)) {
      var source =
          new DelegatingDataSource(pool) {
            @Override
            public Connection getConnection() throws SQLException {
              if (!isRouted || Thread.currentThread().equals(request)) {
                return pool.getConnection();
              }
              // Both routes still reach the call's row, so it shows whether the write was sent.
              if (route.equals("other URL")) {
                return DriverManager.getConnection(Servers.URL + "&ApplicationName=other");
              }
              Connection connection = pool.getConnection();
              try (var statement = connection.createStatement()) {
                statement.execute("SET search_path = other, public");
              }
              return connection;
            }
          };
      Claim.StepFunction<String, String, SQLException> run =
          reference -> {
            taken.add(pool.getConnection());
            request.interrupt();
            return "paid";
          };
      assertThatThrownBy(() -> charge(claim, CallPool.of(source), run))
          .isInstanceOf(CallPendingException.class);
      assertThat(Thread.interrupted()).isTrue();
      taken.get(0).close();
      worker.close();
    }
    assertThat(isPending()).isEqualTo(isRouted);
  }

  @ParameterizedTest
  @ValueSource(
      classes = {
        AbstractMethodError.class,
        SQLFeatureNotSupportedException.class,
        UnsupportedOperationException.class
      })
  void wrapperWithoutGetSchema(Class<? extends Throwable> failure) throws Exception {
    var source =
        new DelegatingDataSource(database) {
          @Override
          public Connection getConnection() throws SQLException {
            Connection connection = super.getConnection();
            InvocationHandler handler =
                (proxy, method, arguments) -> {
                  if (method.getName().equals("getSchema")) {
                    throw failure.getConstructor().newInstance();
                  }
                  return method.invoke(connection, arguments);
                };
            Class<?>[] types = {Connection.class};
            return (Connection) Proxy.newProxyInstance(getClass().getClassLoader(), types, handler);
          }
        };
    assertThat(charge(claim, CallPool.of(source), r -> "paid")).isEqualTo("paid");
  }

  @ParameterizedTest
  @ValueSource(strings = {"unencodable", "too large", "not JSON"})
  void unstorableResultIsAUsageError(String kind) {
    StepCodec<String> codec =
        kind.equals("not JSON") ? StepCodec.json(text -> text, json -> json) : TEXT;
    String result =
        kind.equals("too large") ? "x".repeat(70_000) : kind.equals("not JSON") ? "{" : "\ud800";
    assertThatIllegalStateException()
        .isThrownBy(
            () -> claim.callOnce(database, "charge", codec, r -> result, r -> Optional.empty()))
        .withMessageContainingAll(claim.reference("charge"), "has happened", "java.lang.String");
    assertThat(isPending()).isTrue();
    assertThatIllegalStateException().isThrownBy(() -> claim.complete(null));
  }
}
