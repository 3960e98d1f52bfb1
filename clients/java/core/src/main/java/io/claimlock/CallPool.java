package io.claimlock;

import static java.util.Objects.requireNonNull;

import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.List;
import javax.sql.DataSource;

/**
 * The connection pool of {@code callOnce}, with its options. Use a small pool that nothing else
 * uses, so that a request that holds a connection never waits for a second one from the same pool.
 * Instances are immutable.
 */
public final class CallPool implements SqlExecutor<SQLException> {
  final DataSource dataSource;

  /** Null for the default. */
  final Duration starvationTimeout;

  private CallPool(DataSource dataSource, Duration starvationTimeout) {
    this.dataSource = dataSource;
    this.starvationTimeout = starvationTimeout;
  }

  /** Takes a source of autocommit connections to the primary, and never closes it. */
  public static CallPool of(DataSource dataSource) {
    return new CallPool(requireNonNull(dataSource, "callOnce requires a DataSource"), null);
  }

  /**
   * How long {@code callOnce} waits for a pool that neither hands out a connection nor gets one
   * back. It then throws an {@link SQLException} that names pool starvation, and has sent nothing.
   * Default: the pool's own time limit, or 10 s if it has none.
   */
  public CallPool starvationTimeout(Duration timeout) {
    if (timeout.isNegative() || timeout.isZero()) {
      throw new IllegalArgumentException("starvation timeout must be positive, got " + timeout);
    }
    return new CallPool(dataSource, timeout);
  }

  @Override
  public String execute(String sql, List<String> parameters) throws SQLException {
    try (Connection connection = open()) {
      return SqlExecutor.of(connection).execute(sql, parameters);
    }
  }

  Connection open() throws SQLException {
    Connection connection = dataSource.getConnection();
    try {
      // A lazy proxy only borrows its connection here.
      ConnectionExecutor.requirePostgres(connection);
      // Turning autocommit on would commit the transaction behind a transaction-aware proxy.
      if (!connection.getAutoCommit()) {
        throw new IllegalStateException(
            "the DataSource returned a connection without autocommit: pass callOnce an"
                + " autocommit pool, and pass once and fence an open transaction");
      }
      return connection;
    } catch (Throwable e) {
      try (connection) {
        throw e;
      }
    }
  }
}
