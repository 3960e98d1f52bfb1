package io.claimlock.spring;

import io.claimlock.SqlExecutor;
import java.sql.Connection;
import java.util.List;
import org.springframework.jdbc.core.JdbcOperations;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.Assert;

/** Runs {@code once} and {@code fence} in the calling thread's Spring transaction. */
public final class JdbcTransaction implements SqlExecutor<RuntimeException> {
  private final JdbcOperations jdbc;

  /** Takes a {@code JdbcTemplate} for the transaction manager's own {@code DataSource}. */
  public JdbcTransaction(JdbcOperations jdbc) {
    this.jdbc = jdbc;
  }

  @Override
  public String execute(String sql, List<String> parameters) {
    // A pool without autocommit would silently roll back each statement.
    Assert.state(
        TransactionSynchronizationManager.isActualTransactionActive(),
        "no open transaction: call once and fence under @Transactional; pass callOnce a DataSource");
    return jdbc.execute(
        (Connection connection) -> SqlExecutor.of(connection).execute(sql, parameters));
  }
}
