package io.claimlock;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
import javax.sql.DataSource;

/**
 * Runs the statements of {@code once}, {@code callOnce} and {@code fence} on the application's
 * PostgreSQL. It may be a single connection, so the client uses it only while a step runs, unless
 * it is a {@link PoolExecutor}.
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
    return new ConnectionExecutor(connection);
  }

  /** For {@code callOnce}: a {@link CallPool} with the default options. */
  static SqlExecutor<SQLException> of(DataSource pool) {
    return CallPool.of(pool);
  }
}
