package io.claimlock;

import com.zaxxer.hikari.HikariDataSource;
import com.zaxxer.hikari.HikariPoolMXBean;
import java.sql.SQLException;
import java.sql.SQLTransientConnectionException;
import java.util.List;
import javax.sql.DataSource;

/** What a pool's public API reveals. JDBC has no API for it, so this class mostly assumes. */
class PoolProbe {
  /** An error that takes less time is not a timeout. It comes from a closed pool, for example. */
  private static final long MIN_TIMEOUT = 100 * Durations.MILLISECOND;

  /** The time limit in Tomcat JDBC and Druid, in DBCP, and in c3p0. */
  private static final List<String> LIMIT_GETTERS =
      List.of("getMaxWait", "getMaxWaitMillis", "getCheckoutTimeout");

  private static final String HIKARI = "com.zaxxer.hikari.HikariDataSource";
  private static final boolean HAS_HIKARI = isPresent(HIKARI);

  final DataSource pool;

  private PoolProbe(DataSource pool) {
    this.pool = pool;
  }

  static PoolProbe of(DataSource source) {
    return HAS_HIKARI ? Hikari.find(source) : new PoolProbe(source);
  }

  /** Whether its database or schema may depend on the thread, as with a schema for each tenant. */
  static boolean mayRoute(DataSource source) {
    return !source.getClass().getName().equals(HIKARI);
  }

  boolean hasTimeLimit() {
    return LIMIT_GETTERS.stream().anyMatch(this::isPositive);
  }

  /** Whether the pool may open no further connection. Otherwise, a waiting thread is connecting. */
  boolean isFull() {
    return true;
  }

  int waitingThreads() {
    return 0;
  }

  /** Zero if unknown. */
  int maxSize() {
    return 0;
  }

  /** Whether an error is the pool's time limit, reached because all connections were in use. */
  boolean isBusy(SQLException error, long waited, boolean hasMoved) {
    return Sql.state(error).isEmpty() && waited >= MIN_TIMEOUT;
  }

  private boolean isPositive(String getter) {
    try {
      return pool.getClass().getMethod(getter).invoke(pool) instanceof Number limit
          && limit.longValue() > 0;
    } catch (ReflectiveOperationException e) {
      return false;
    }
  }

  private static boolean isPresent(String className) {
    try {
      Class.forName(className, false, PoolProbe.class.getClassLoader());
      return true;
    } catch (ClassNotFoundException e) {
      return false;
    }
  }

  /** A class of its own, because HikariCP is an optional dependency. */
  private static final class Hikari extends PoolProbe {
    private final HikariDataSource hikari;

    private Hikari(HikariDataSource hikari) {
      super(hikari);
      this.hikari = hikari;
    }

    static PoolProbe find(DataSource source) {
      try {
        if (source.isWrapperFor(HikariDataSource.class)) {
          return new Hikari(source.unwrap(HikariDataSource.class));
        }
      } catch (SQLException | RuntimeException e) {
        // Some data sources do not implement unwrapping.
      }
      return new PoolProbe(source);
    }

    @Override
    boolean hasTimeLimit() {
      // This is how it stores a timeout of 0.
      return hikari.getConnectionTimeout() != Integer.MAX_VALUE;
    }

    @Override
    boolean isFull() {
      HikariPoolMXBean state = hikari.getHikariPoolMXBean();
      return state != null && state.getTotalConnections() >= hikari.getMaximumPoolSize();
    }

    @Override
    int waitingThreads() {
      HikariPoolMXBean state = hikari.getHikariPoolMXBean();
      return state == null ? 0 : state.getThreadsAwaitingConnection();
    }

    @Override
    int maxSize() {
      return hikari.getMaximumPoolSize();
    }

    @Override
    boolean isBusy(SQLException error, long waited, boolean hasMoved) {
      // It throws the same type while it cannot connect.
      return error instanceof SQLTransientConnectionException && (hasMoved || isFull());
    }
  }
}
