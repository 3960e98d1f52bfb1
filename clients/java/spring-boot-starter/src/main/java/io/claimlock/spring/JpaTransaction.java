package io.claimlock.spring;

import io.claimlock.BoundExecutor;
import io.claimlock.SqlExecutor;
import jakarta.persistence.EntityManager;
import java.util.List;
import java.util.function.BooleanSupplier;
import org.hibernate.Session;
import org.hibernate.engine.spi.SessionImplementor;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.Assert;

/** Runs {@code once} and {@code fence} in an entity manager's transaction. Requires Hibernate. */
public final class JpaTransaction implements BoundExecutor<RuntimeException> {
  private final EntityManager entities;

  public JpaTransaction(EntityManager entities) {
    this.entities = entities;
  }

  @Override
  public String execute(String sql, List<String> parameters) {
    Assert.state(
        isInTransaction(),
        "no open transaction: call once and fence under @Transactional; pass callOnce a DataSource");
    // As a native query, fence's LOCK TABLE would evict the whole second-level cache.
    return entities
        .unwrap(Session.class)
        .doReturningWork(connection -> SqlExecutor.of(connection).execute(sql, parameters));
  }

  @Override
  public void flush() {
    entities.flush();
  }

  @Override
  public void onStepFailed() {
    FailedStep.mark();
  }

  @Override
  public BooleanSupplier watchTransaction() {
    return TransactionSynchronizationManager.isActualTransactionActive()
        ? OpenTransaction.watch()
        : () -> entities.isOpen() && entities.isJoinedToTransaction();
  }

  private boolean isInTransaction() {
    // With open-in-view, Spring's proxy reports false even in a transaction.
    return entities.isJoinedToTransaction()
        || (TransactionSynchronizationManager.isActualTransactionActive()
            && entities.unwrap(SessionImplementor.class).isJoinedToTransaction());
  }
}
