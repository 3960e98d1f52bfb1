package io.claimlock.spring;

import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Runs a bean's method under a lock, like {@link io.claimlock.Claimlock#withLock}. If the lock is
 * held elsewhere, a {@code @Scheduled} method is skipped, and any other throws {@link
 * io.claimlock.LockHeldException}. Durations are written like {@code 30s}.
 */
@Documented
@Target(ElementType.METHOD)
@Retention(RetentionPolicy.RUNTIME)
public @interface Locked {
  /** The lock's name. It may contain SpEL expressions, as in {@code "account-#{#id}"}. */
  String value();

  String lease() default "";

  /**
   * If false, {@link #lease} is required and {@linkplain io.claimlock.LockOptions#fixedLease
   * fixed}: only {@code CurrentLease.lock().renew()} extends it.
   */
  boolean renew() default true;

  String maxWait() default "";

  /** See {@link io.claimlock.LockOptions#standby}. */
  boolean standby() default false;

  /** Required for a cron job: set it above the clock difference between your instances. */
  String holdAtLeast() default "";

  /** See {@link io.claimlock.LockOptions#lockDelay}. */
  String lockDelay() default "";
}
