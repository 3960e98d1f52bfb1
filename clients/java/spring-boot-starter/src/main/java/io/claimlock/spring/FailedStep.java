package io.claimlock.spring;

import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.core.PriorityOrdered;
import org.springframework.transaction.annotation.AnnotationTransactionAttributeSource;
import org.springframework.transaction.interceptor.RollbackRuleAttribute;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Marks a transaction in which {@code once} has failed, so that {@code @Transactional} also rolls
 * it back for a checked exception. The database would refuse the commit, and that error would
 * replace the exception.
 *
 * <p>{@code setRollbackOnly} would not do: a method that catches the exception and returns would
 * then silently lose its other writes.
 */
final class FailedStep implements TransactionSynchronization {
  private boolean isUndone;

  static void mark() {
    if (TransactionSynchronizationManager.isSynchronizationActive()) {
      TransactionSynchronizationManager.registerSynchronization(new FailedStep());
    }
  }

  private static boolean isMarked() {
    return TransactionSynchronizationManager.isSynchronizationActive()
        && TransactionSynchronizationManager.getSynchronizations().stream()
            .anyMatch(callback -> callback instanceof FailedStep step && !step.isUndone);
  }

  /** If the savepoint is later than the step, the database still refuses the commit. */
  @Override
  public void savepointRollback(Object savepoint) {
    isUndone = true;
  }

  /** Adds the rule to every transactional method. It must run before any bean is proxied. */
  static final class RuleInstaller implements BeanPostProcessor, PriorityOrdered {
    @Override
    public Object postProcessBeforeInitialization(Object bean, String name) {
      if (bean instanceof AnnotationTransactionAttributeSource source) {
        source.addDefaultRollbackRule(new Rule());
      }
      return bean;
    }

    @Override
    public int getOrder() {
      return LOWEST_PRECEDENCE;
    }
  }

  private static final class Rule extends RollbackRuleAttribute {
    Rule() {
      super(FailedStep.class.getName());
    }

    /** Depth 0 is the closest possible match, and -1 is none. */
    @Override
    public int getDepth(Throwable exception) {
      return isMarked() ? 0 : -1;
    }
  }
}
