package io.claimlock;

import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.List;

/** Runs statements on a JDBC connection. */
record ConnectionExecutor(Connection connection) implements BoundExecutor<SQLException> {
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
}
