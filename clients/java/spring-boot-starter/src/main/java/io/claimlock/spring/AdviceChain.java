package io.claimlock.spring;

import com.google.common.collect.Iterables;
import java.lang.reflect.Modifier;
import java.util.Arrays;
import java.util.List;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.Advisor;
import org.springframework.aop.PointcutAdvisor;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.aop.framework.Advised;
import org.springframework.aop.support.AopUtils;
import org.springframework.aop.support.ComposablePointcut;
import org.springframework.aop.support.DefaultPointcutAdvisor;
import org.springframework.aop.support.annotation.AnnotationMatchingPointcut;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.scheduling.annotation.Async;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.event.TransactionalEventListener;
import org.springframework.transaction.interceptor.BeanFactoryTransactionAttributeSourceAdvisor;
import org.springframework.transaction.interceptor.TransactionInterceptor;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.ClassUtils;

/** How the annotations are ordered against security, transactions and other advice on a method. */
record AdviceChain(Advised proxy, AnnotatedMethod target) {
  private static final boolean HAS_TRANSACTIONS =
      ClassUtils.isPresent(
          "org.springframework.transaction.TransactionDefinition",
          AdviceChain.class.getClassLoader());

  /** Rejects a call whose work would be committed after its claim or lock has ended. */
  static void requireOwnTransaction(
      MethodInvocation call, AnnotatedMethod target, MethodInterceptor interceptor) {
    if (HAS_TRANSACTIONS && TransactionSynchronizationManager.isActualTransactionActive()) {
      target.require(
          ((ProxyMethodInvocation) call).getProxy() instanceof Advised advised
              && new AdviceChain(advised, target).suspendsTransaction(interceptor.getClass()),
          "must be called outside a transaction, which would commit too late, or have @Transactional(propagation = REQUIRES_NEW) with the default order");
    }
  }

  /** Validates the chain, and corrects its order where that is safe. Can be repeated. */
  void prepare() {
    int modifiers = target.method.getModifiers();
    boolean isVisible =
        (modifiers & (Modifier.PUBLIC | Modifier.PROTECTED)) != 0
            || target.method.getDeclaringClass().getPackage() == target.targetClass.getPackage();
    target.require(
        !AopUtils.isCglibProxy(proxy) || (isVisible && !Modifier.isFinal(modifiers)),
        "cannot be overridden by its proxy; make it public and not final");
    Class<?> interceptor =
        target.idempotent == null ? LockedInterceptor.class : IdempotentInterceptor.class;
    int position = indexOf(interceptor);
    if (position >= 0 && HAS_TRANSACTIONS) {
      checkListener(interceptor);
    }
    if (position < 0 || target.idempotent == null) {
      return;
    }
    Advisor[] advisors = proxy.getAdvisors();
    for (Advisor inner : Arrays.copyOfRange(advisors, position, advisors.length)) {
      // A replay skips inner advice. The original stays, so that a denial still rolls back.
      if (inner instanceof PointcutAdvisor security
          && inner.getClass().getName().startsWith("org.springframework.security.")) {
        var pointcut =
            new ComposablePointcut(security.getPointcut())
                .intersection(new AnnotationMatchingPointcut(null, Idempotent.class, true));
        var copy = new DefaultPointcutAdvisor(pointcut, new Authorization(security));
        if (proxy.indexOf(copy) < 0) {
          proxy.addAdvisor(position++, copy);
        }
      }
    }
    // Method validation appends itself regardless of order. Add first, so no call misses the entry.
    int entry = indexOf(MethodEntry.class);
    target.require(entry >= 0, "has an incomplete proxy; inject its bean @Lazy into advisors");
    if (!proxy.isFrozen()) {
      proxy.addAdvisor(proxy.getAdvisors()[entry]);
      proxy.removeAdvisor(entry);
    }
  }

  /** Spring only logs a listener's exception, so refusing each call would drop its work. */
  private void checkListener(Class<?> interceptor) {
    var listener = target.annotation(TransactionalEventListener.class);
    boolean isAsync =
        target.annotation(Async.class) != null
            || AnnotatedElementUtils.hasAnnotation(target.targetClass, Async.class);
    target.require(
        listener == null
            || listener.fallbackExecution()
            || isAsync
            || suspendsTransaction(interceptor),
        "would run in its caller's transaction; use @Transactional(propagation = REQUIRES_NEW) with the default order");
  }

  private boolean suspendsTransaction(Class<?> interceptor) {
    for (Advisor advisor : Iterables.skip(List.of(proxy.getAdvisors()), indexOf(interceptor))) {
      if (advisor instanceof BeanFactoryTransactionAttributeSourceAdvisor
          && advisor.getAdvice() instanceof TransactionInterceptor transactions) {
        var source = transactions.getTransactionAttributeSource();
        var attribute = source.getTransactionAttribute(target.method, target.targetClass);
        return attribute != null
            && (attribute.getPropagationBehavior() == Propagation.REQUIRES_NEW.value()
                || attribute.getPropagationBehavior() == Propagation.NOT_SUPPORTED.value());
      }
    }
    return false;
  }

  private int indexOf(Class<?> advice) {
    // Other advisors may create beans in getAdvice.
    return Iterables.indexOf(
        List.of(proxy.getAdvisors()),
        advisor ->
            advisor instanceof DefaultPointcutAdvisor && advice.isInstance(advisor.getAdvice()));
  }

  private record Authorization(Advisor security) implements MethodInterceptor {
    @Override
    public Object invoke(MethodInvocation invocation) throws Throwable {
      return ((MethodInterceptor) security.getAdvice()).invoke(invocation);
    }
  }
}
