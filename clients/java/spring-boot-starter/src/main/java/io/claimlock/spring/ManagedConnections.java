package io.claimlock.spring;

import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.util.Map;
import javax.sql.DataSource;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.DataSourceUtils;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.ClassUtils;

/**
 * Detects a connection that no transaction manager will commit. During a transaction, Spring also
 * binds the connections of other data sources to the thread, but only closes those.
 */
final class ManagedConnections {
  private static final String DRIVER_NAME = "org.postgresql.PGConnection";
  private static final ClassLoader LOADER = ManagedConnections.class.getClassLoader();
  private static final Class<?> DRIVER =
      ClassUtils.isPresent(DRIVER_NAME, LOADER)
          ? ClassUtils.resolveClassName(DRIVER_NAME, LOADER)
          : Connection.class;

  private ManagedConnections() {}

  static boolean contain(Connection connection) throws SQLException {
    Object physical = physical(connection);
    for (Map.Entry<Object, Object> bound :
        TransactionSynchronizationManager.getResourceMap().entrySet()) {
      if (bound.getKey() instanceof DataSource source
          && bound.getValue() instanceof ConnectionHolder holder
          && isManaged(source, holder)
          && physical.equals(physical(holder.getConnectionHandle().getConnection()))) {
        return true;
      }
    }
    return mayBeInJtaTransaction(connection);
  }

  /** The JPA and Hibernate managers bind a holder that is not synchronized. */
  private static boolean isManaged(DataSource source, ConnectionHolder holder) {
    return holder.getConnectionHandle() != null
        && (!holder.isSynchronizedWithTransaction() || new JdbcManager(source).hasTransaction());
  }

  /**
   * Proxies return themselves when asked for a {@code Connection}, so ask for the driver's type.
   */
  private static Object physical(Connection connection) throws SQLException {
    Connection target = DataSourceUtils.getTargetConnection(connection);
    return target.isWrapperFor(DRIVER) ? target.unwrap(DRIVER) : target;
  }

  /** JTA binds nothing to the thread, but JDBC forbids savepoints in its transactions. */
  private static boolean mayBeInJtaTransaction(Connection connection) {
    try {
      Savepoint savepoint = connection.setSavepoint();
      try {
        // Older versions of PostgreSQL's driver refuse only this part.
        connection.rollback(savepoint);
      } finally {
        connection.releaseSavepoint(savepoint);
      }
      return false;
    } catch (SQLException e) {
      // If the cause is autocommit or a broken transaction, the step's own statement fails too.
      return true;
    }
  }

  /** Only a subclass can ask without joining the transaction. */
  private static final class JdbcManager extends DataSourceTransactionManager {
    JdbcManager(DataSource source) {
      super(source);
    }

    boolean hasTransaction() {
      return isExistingTransaction(doGetTransaction());
    }
  }
}
