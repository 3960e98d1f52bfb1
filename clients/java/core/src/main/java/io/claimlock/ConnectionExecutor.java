package io.claimlock;

import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.List;
import java.util.function.BooleanSupplier;

/** Runs statements on a JDBC connection. */
record ConnectionExecutor(Connection connection) implements BoundExecutor<SQLException> {
  /** A step's transaction holds this lock until it ends. */
  private static final String HAS_WRITTEN_STEP =
      "SELECT count(*) FROM pg_locks WHERE pid = pg_backend_pid()"
          + " AND relation = to_regclass('claimlock_effects') AND mode = 'RowExclusiveLock'";

  static void requirePostgres(Connection connection) throws SQLException {
    String product = connection.getMetaData().getDatabaseProductName();
    if (!product.equals("PostgreSQL")) {
      throw new IllegalStateException(
          "once, callOnce and fence require PostgreSQL, got " + product);
    }
  }

  @Override
  public String execute(String sql, List<String> parameters) throws SQLException {
    requirePostgres(connection);
    try (PreparedStatement statement = connection.prepareStatement(sql)) {
      for (int i = 0; i < parameters.size(); i++) {
        statement.setString(i + 1, parameters.get(i));
      }
      if (!statement.execute()) {
        return null;
      }
      try (ResultSet rows = statement.getResultSet()) {
        String value = null;
        while (rows.next()) {
          value = rows.getString(1);
        }
        return value;
      }
    }
  }

  @Override
  public BooleanSupplier watchTransaction() {
    return () -> {
      try {
        return !connection.isClosed()
            && !connection.getAutoCommit()
            && !isIdle()
            && !execute(HAS_WRITTEN_STEP, List.of()).equals("0");
      } catch (SQLException e) {
        // A failed transaction rejects every statement, and will roll back.
        return true;
      }
    };
  }

  /** A query would begin a transaction on an idle connection. JDBC itself cannot detect one. */
  private boolean isIdle() {
    try {
      Class<?> driver = Class.forName("org.postgresql.core.BaseConnection");
      Object state = driver.getMethod("getTransactionState").invoke(connection.unwrap(driver));
      return state.toString().equals("IDLE");
    } catch (ReflectiveOperationException | SQLException e) {
      return false;
    }
  }
}
