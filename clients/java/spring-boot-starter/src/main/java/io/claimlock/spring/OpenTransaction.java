package io.claimlock.spring;

import io.claimlock.SpringTransaction;
import java.util.function.BooleanSupplier;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** Reports whether a Spring transaction is still open. A test's own counts as ended. */
final class OpenTransaction implements TransactionSynchronization {
  private volatile boolean isOpen = SpringTransaction.isOpen();

  static BooleanSupplier watch() {
    if (!TransactionSynchronizationManager.isSynchronizationActive()) {
      return SpringTransaction::isOpen;
    }
    var transaction = new OpenTransaction();
    TransactionSynchronizationManager.registerSynchronization(transaction);
    return () -> transaction.isOpen;
  }

  /** Precedes every {@code afterCommit} callback, so that one of those can complete the claim. */
  @Override
  public void beforeCompletion() {
    isOpen = false;
  }
}
