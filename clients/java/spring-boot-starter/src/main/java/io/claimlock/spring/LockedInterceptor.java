package io.claimlock.spring;

import static io.claimlock.spring.AnnotatedMethod.with;

import io.claimlock.Claimlock;
import io.claimlock.DistributedLock;
import io.claimlock.LockHeldException;
import io.claimlock.LockOptions;
import io.claimlock.Names;
import java.util.function.Supplier;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.scheduling.annotation.Schedules;

/** Implements {@link Locked}. */
record LockedInterceptor(Supplier<Claimlock> client) implements MethodInterceptor {
  @Override
  public Object invoke(MethodInvocation invocation) throws Throwable {
    var method = AnnotatedMethod.of(invocation);
    Locked locked = method.locked;
    AdviceChain.requireOwnTransaction(invocation, method, this);
    var options =
        LockOptions.resource(Names.toAscii(method.lockName.expand(invocation.getArguments())));
    options =
        with(
            options, locked.renew() ? LockOptions::lease : LockOptions::fixedLease, locked.lease());
    options = with(options, LockOptions::maxWait, locked.maxWait());
    options = with(options, LockOptions::holdAtLeast, locked.holdAtLeast());
    options = with(options, LockOptions::lockDelay, locked.lockDelay());
    options = locked.standby() ? options.standby() : options;
    DistributedLock lock;
    try {
      lock = client.get().lock(options);
    } catch (LockHeldException e) {
      boolean isScheduled =
          method.annotation(Scheduled.class) != null || method.annotation(Schedules.class) != null;
      if (isScheduled && method.resultType.toClass() == void.class) {
        return null;
      }
      throw e;
    }
    try (lock) {
      lock.markRunning();
      lock.checkHeld();
      return CurrentLease.proceed(invocation, CurrentLease.LOCK, lock);
    }
  }
}
