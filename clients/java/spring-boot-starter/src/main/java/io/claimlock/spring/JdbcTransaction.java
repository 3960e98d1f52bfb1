package io.claimlock.spring;

import io.claimlock.BoundExecutor;
import io.claimlock.SqlExecutor;
import java.sql.Connection;
import java.util.List;
import java.util.function.BooleanSupplier;
import org.springframework.jdbc.core.JdbcOperations;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.Assert;

/** Runs {@code once} and {@code fence} in the calling thread's Spring transaction. */
public final class JdbcTransaction implements BoundExecutor<RuntimeException> {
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
    return jdbc.execute((Connection connection) -> {
      Assert.state(
          ManagedConnections.contain(connection),
          "this JdbcTemplate's DataSource is not part of the open transaction, so the step's"
              + " record would not commit with its writes: use the transaction manager's own"
              + " DataSource, and pass callOnce a separate pool with autocommit");
      return SqlExecutor.of(connection).execute(sql, parameters);
    });
  }

  @Override
  public void onStepFailed() {
    FailedStep.mark();
  }

  @Override
  public BooleanSupplier watchTransaction() {
    return OpenTransaction.watch();
  }
}
