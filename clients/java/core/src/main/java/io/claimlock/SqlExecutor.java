package io.claimlock;

import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.List;
import javax.sql.DataSource;

/**
 * Runs the statements of {@code once}, {@code callOnce} and {@code fence} on the application's
 * PostgreSQL.
 *
 * @param <X> the driver's exception: an {@link SQLException}, or one that has it among its causes
 */
@FunctionalInterface
public interface SqlExecutor<X extends Exception> {
  /**
   * Runs a statement with a {@code ?} for each parameter, and returns its one value, or null if it
   * has none. Reads the reply to its end, because an error at an implicit commit follows the row.
   */
  String execute(String sql, List<String> parameters) throws X;

  /** Sends the writes that an ORM has buffered. {@code once} calls this after its work. */
  default void flush() throws X {}

  /** Uses a connection as it is, and never commits or closes it. */
  static SqlExecutor<SQLException> of(Connection connection) {
    return (sql, parameters) -> {
      String product = connection.getMetaData().getDatabaseProductName();
      if (!product.equals("PostgreSQL")) {
        throw new IllegalStateException(
            "once, callOnce and fence require PostgreSQL, got " + product);
      }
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
    };
  }

  /** For {@code callOnce}: borrows an autocommit connection for each statement. */
  static SqlExecutor<SQLException> of(DataSource pool) {
    return (sql, parameters) -> {
      try (Connection connection = pool.getConnection()) {
        // Turning autocommit on would commit the transaction behind a transaction-aware proxy.
        if (!connection.getAutoCommit()) {
          throw new IllegalStateException(
              "the DataSource returned a connection without autocommit: pass callOnce an"
                  + " autocommit pool, and pass once and fence an open transaction");
        }
        return of(connection).execute(sql, parameters);
      }
    };
  }
}
