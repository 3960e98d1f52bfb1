package io.claimlock.recipes;

import static io.claimlock.recipes.Servers.client;
import static io.claimlock.recipes.Servers.database;
import static io.claimlock.recipes.Servers.jdbc;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import io.claimlock.Claim;
import io.claimlock.ClaimOptions;
import io.claimlock.ClaimResult;
import io.claimlock.Codec;
import io.claimlock.OnLeaseOver;
import io.claimlock.SqlExecutor;
import io.claimlock.StepCodec;
import io.claimlock.spring.JdbcTransaction;
import io.claimlock.spring.JpaTransaction;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
import java.util.UUID;
import org.hibernate.cfg.Configuration;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.orm.jpa.SharedEntityManagerCreator;
import org.springframework.transaction.support.TransactionTemplate;

/** A bare step's result is not stored while its transaction could still roll back. */
@Timeout(120)
class OpenTransactionTest {
  private final ClaimOptions key =
      ClaimOptions.key(UUID.randomUUID().toString()).onLeaseOver(OnLeaseOver.MARK_UNCERTAIN);

  private static String place(Claim claim, SqlExecutor<?> transaction) throws Exception {
    return claim.once(transaction, "order", StepCodec.TEXT, () -> "placed");
  }

  private void assertRefused(SqlExecutor<?> transaction) {
    assertThatThrownBy(() -> client.idempotent(key, Codec.TEXT, claim -> place(claim, transaction)))
        .isInstanceOf(IllegalStateException.class)
        .hasMessageContaining("still open");
    assertThat(client.claim(key)).isInstanceOf(ClaimResult.Uncertain.class);
  }

  @Test
  void jdbcConnection() throws SQLException {
    try (Connection connection = database.getConnection()) {
      connection.setAutoCommit(false);
      assertRefused(SqlExecutor.of(connection));
    }
  }

  @Test
  void springJdbc() {
    new TransactionTemplate(new JdbcTransactionManager(database))
        .executeWithoutResult(status -> assertRefused(new JdbcTransaction(jdbc)));
  }

  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void jpa(boolean isManaged) {
    var hibernate = new Configuration().setProperty("hibernate.connection.url", Servers.URL);
    try (var factory = hibernate.buildSessionFactory()) {
      if (isManaged) {
        var entities = SharedEntityManagerCreator.createSharedEntityManager(factory);
        new TransactionTemplate(new JpaTransactionManager(factory))
            .executeWithoutResult(status -> assertRefused(new JpaTransaction(entities)));
      } else {
        factory.inTransaction(session -> assertRefused(new JpaTransaction(session)));
      }
    }
  }

  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void aCommittedConnectionMayStayInUse(boolean readsAgain) throws Exception {
    try (Connection connection = database.getConnection()) {
      connection.setAutoCommit(false);
      var transaction = SqlExecutor.of(connection);
      client.idempotent(
          key,
          Codec.TEXT,
          claim -> {
            String order = place(claim, transaction);
            connection.commit();
            return readsAgain ? transaction.execute("SELECT 1", List.of()) : order;
          });
      if (!readsAgain) {
        // This fails if the check has begun a transaction.
        connection.setReadOnly(true);
      }
    }
  }
}
