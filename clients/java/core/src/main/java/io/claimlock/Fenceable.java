package io.claimlock;

import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;

/** A lock, a leader's term or a lock group, which can fence a PostgreSQL transaction. */
public sealed interface Fenceable permits DistributedLock, LockGroup {
  /** Fences a JDBC transaction. See the full form. */
  default void fence(Connection transaction) throws SQLException {
    fence(SqlExecutor.of(transaction));
  }

  /** Fences a transaction with the default idle timeout. See the full form. */
  default <X extends Exception> void fence(SqlExecutor<X> transaction) throws X {
    fence(transaction, null);
  }

  /**
   * Aborts the transaction if a lease is lost or a later holder has fenced one. Otherwise, later
   * holders cannot fence until this transaction ends. Call it first in the transaction.
   *
   * @param idleTimeout how long the transaction may stall before PostgreSQL ends it. If null, the
   *     database's own limit applies if under a day, or else twice the lease and at least 60 s.
   * @throws LeaseLostException if this holder is stale
   * @throws IllegalStateException outside a transaction, or if a lock is shared
   */
  <X extends Exception> void fence(SqlExecutor<X> transaction, Duration idleTimeout) throws X;
}
