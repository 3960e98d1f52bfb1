package io.claimlock.spring;

import io.claimlock.Claim;
import io.claimlock.NoEffectException;
import java.util.concurrent.CompletableFuture;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.util.Assert;

/** The innermost advice, which observes whether an {@link Idempotent} method's body is entered. */
final class MethodEntry implements MethodInterceptor {
  private static final String ATTRIBUTE = MethodEntry.class.getName();

  /** Frees the key. The caller receives the cause. */
  static final class NotEnteredException extends NoEffectException {
    NotEnteredException(Throwable cause) {
      super("the method was not entered", cause);
    }
  }

  static Object proceed(MethodInvocation invocation, Claim claim) throws Throwable {
    // Completed once: with true by the entry, or with false by an earlier failure.
    var gate = new CompletableFuture<Boolean>();
    ((ProxyMethodInvocation) invocation).setUserAttribute(ATTRIBUTE, gate);
    try {
      return CurrentLease.proceed(invocation, CurrentLease.CLAIM, claim);
    } catch (Throwable e) {
      gate.complete(false);
      // A NoEffectException must reach this claim itself, or it would free an outer one.
      boolean isUnused = !gate.join() && !claim.wasUsed();
      throw isUnused && !(e instanceof NoEffectException) ? new NotEnteredException(e) : e;
    }
  }

  @Override
  public Object invoke(MethodInvocation invocation) throws Throwable {
    @SuppressWarnings("unchecked")
    var gate =
        (CompletableFuture<Boolean>)
            ((ProxyMethodInvocation) invocation).getUserAttribute(ATTRIBUTE);
    if (gate != null) {
      gate.complete(true);
      // Advice with a timeout can give up on a call that another thread is about to start.
      Assert.state(gate.join(), "the call has already failed, and its key is free");
    }
    return invocation.proceed();
  }
}
