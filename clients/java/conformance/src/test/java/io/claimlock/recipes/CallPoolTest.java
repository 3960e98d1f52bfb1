package io.claimlock.recipes;

import static io.claimlock.StepCodec.TEXT;
import static io.claimlock.recipes.Servers.attempt;
import static io.claimlock.recipes.Servers.hikari;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.google.common.util.concurrent.Uninterruptibles;
import io.claimlock.CallPool;
import io.claimlock.Claim;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLTransientConnectionException;
import java.time.Duration;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledExecutorService;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.apache.commons.dbcp2.BasicDataSource;
import org.apache.tomcat.jdbc.pool.PoolExhaustedException;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.Arguments;
import org.junit.jupiter.params.provider.MethodSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.jdbc.datasource.DelegatingDataSource;

/** How {@code callOnce} waits for a pool. Most pools here have one connection. */
@Timeout(60)
class CallPoolTest {
  private static final Duration SHORT = Duration.ofMillis(250);
  private static final Duration NONE = Duration.ZERO;

  private final ScheduledExecutorService threads = Executors.newScheduledThreadPool(25);
  private final String key = UUID.randomUUID().toString();

  @AfterEach
  void stop() {
    threads.shutdownNow();
  }

  private static String charge(String key, CallPool pool, Claim.StepFunction<String, String, ?> run)
      throws Exception {
    return attempt(
        key, claim -> claim.callOnceOn(pool, "charge", TEXT, run, r -> Optional.empty()));
  }

  private static DataSource dbcp(Duration limit) {
    var pool = new BasicDataSource();
    pool.setUrl(Servers.URL);
    pool.setMaxTotal(1);
    if (!limit.isZero()) {
      pool.setMaxWait(limit);
    }
    return pool;
  }

  static Stream<Arguments> starvedPools() {
    var tomcat = new org.apache.tomcat.jdbc.pool.DataSource();
    tomcat.setDriverClassName("org.postgresql.Driver");
    tomcat.setUrl(Servers.URL);
    tomcat.setInitialSize(1);
    tomcat.setMaxActive(1);
    tomcat.setMaxWait(250);
    return Stream.of(
        Arguments.of(hikari(1, Duration.ofSeconds(1)), null, SQLTransientConnectionException.class),
        Arguments.of(
            hikari(1, Duration.ofSeconds(1)),
            Duration.ofMillis(1200),
            SQLTransientConnectionException.class),
        Arguments.of(hikari(1, NONE), SHORT, SQLTransientConnectionException.class),
        Arguments.of(tomcat, null, PoolExhaustedException.class),
        Arguments.of(dbcp(SHORT), null, SQLException.class),
        Arguments.of(dbcp(NONE), SHORT, SQLException.class));
  }

  @ParameterizedTest
  @MethodSource("starvedPools")
  void namesStarvation(DataSource source, Duration timeout, Class<?> type) throws Exception {
    CallPool pool =
        timeout == null ? CallPool.of(source) : CallPool.of(source).starvationTimeout(timeout);
    try (var _ = source.getConnection()) {
      assertThatThrownBy(() -> charge(key, pool, r -> "too early"))
          .isInstanceOf(type)
          .hasMessageContainingAll("pool starvation", "separate pool");
      assertThat(Thread.interrupted()).isFalse();
    }
    // No abandoned wait has taken the connection, or sent an intent with it.
    assertThat(charge(key, pool, r -> "paid")).isEqualTo("paid");
  }

  @Test
  void failureToConnectIsNotStarvation() {
    try (var source = hikari(1, Duration.ofSeconds(1))) {
      source.setJdbcUrl("jdbc:postgresql://127.0.0.1:" + Servers.closedPort.getLocalPort() + "/");
      source.setInitializationFailTimeout(-1);
      assertThatThrownBy(() -> charge(key, CallPool.of(source).starvationTimeout(SHORT), r -> ""))
          .isInstanceOf(SQLTransientConnectionException.class)
          .hasMessageNotContaining("starvation");
    }
  }

  /**
   * The queue takes twice the time limit. It consists of calls, or of the application's queries.
   */
  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void waitsInMovingQueue(boolean isOwnPool) throws Exception {
    Duration limit = Duration.ofSeconds(1);
    try (var source = hikari(1, isOwnPool ? limit : NONE)) {
      source.getConnection().close();
      var slow =
          new DelegatingDataSource(source) {
            @Override
            public Connection getConnection() throws SQLException {
              Connection connection = super.getConnection();
              Uninterruptibles.sleepUninterruptibly(isOwnPool ? 50 : 100, MILLISECONDS);
              return connection;
            }
          };
      CallPool pool = isOwnPool ? CallPool.of(slow) : CallPool.of(slow).starvationTimeout(limit);
      Callable<String> call = () -> charge(UUID.randomUUID().toString(), pool, r -> "paid");
      Callable<String> query =
          () -> {
            slow.getConnection().close();
            return "paid";
          };
      var queue =
          Stream.generate(() -> threads.submit(isOwnPool ? call : query)).limit(20).toList();
      Thread.sleep(100);
      assertThat(call.call()).isEqualTo("paid");
      for (Future<String> other : queue) {
        assertThat(other.get()).isEqualTo("paid");
      }
    }
  }

  /** Each of the application's threads queues again at once, so the queue keeps its length. */
  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void waitsInQueueOfConstantLength(boolean hasOwnLimit) throws Exception {
    try (var source = hikari(2, hasOwnLimit ? SHORT : NONE)) {
      source.getConnection().close();
      long end = System.nanoTime() + Duration.ofSeconds(2).toNanos();
      Callable<Void> queries =
          () -> {
            while (System.nanoTime() < end) {
              try (var _ = source.getConnection()) {
                Thread.sleep(200);
              } catch (SQLTransientConnectionException e) {
                // The application's own waits reach the pool's limit too.
              }
            }
            return null;
          };
      for (int i = 0; i < 20; i++) {
        var _ = threads.schedule(queries, 10L * i, MILLISECONDS);
      }
      Thread.sleep(300);
      CallPool pool =
          hasOwnLimit ? CallPool.of(source) : CallPool.of(source).starvationTimeout(SHORT);
      assertThat(charge(key, pool, r -> "paid")).isEqualTo("paid");
    }
  }

  /** The pool's limit passes when the queue has just moved, and the call is alone in it. */
  @Test
  void waitsAtTheHeadOfTheQueue() throws Exception {
    try (var source = hikari(2, Duration.ofSeconds(2))) {
      Connection first = source.getConnection();
      Connection second = source.getConnection();
      Future<Connection> ahead = threads.submit(() -> source.getConnection());
      Thread.sleep(200);
      Future<String> call = threads.submit(() -> charge(key, CallPool.of(source), r -> "paid"));
      Thread.sleep(1200);
      first.close();
      Thread.sleep(1800);
      second.close();
      assertThat(call.get()).isEqualTo("paid");
      ahead.get().close();
    }
  }

  @Test
  void recordingOutlastsBothTimeouts() throws Exception {
    try (var source = hikari(1, Duration.ofSeconds(1))) {
      Claim.StepFunction<String, String, SQLException> run =
          reference -> {
            Connection taken = source.getConnection();
            Callable<String> release =
                () -> {
                  taken.close();
                  return "";
                };
            var _ = threads.schedule(release, 1500, MILLISECONDS);
            return "paid";
          };
      assertThat(charge(key, CallPool.of(source).starvationTimeout(SHORT), run)).isEqualTo("paid");
    }
  }
}
