package io.claimlock.spring;

import io.claimlock.OnLeaseOver;
import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Runs a bean's method once per key, like {@link io.claimlock.Claimlock#idempotent}. Its result is
 * stored as JSON. Reusing a key with different arguments is a mismatch.
 *
 * <p>Templates contain SpEL expressions over the arguments, as in {@code "charge-#{#order.id}"}.
 * Durations are written like {@code 30s}.
 */
@Documented
@Target(ElementType.METHOD)
@Retention(RetentionPolicy.RUNTIME)
public @interface Idempotent {
  /** A template for the key. */
  String key();

  /**
   * A template for the key's owner, or empty if all callers share the keys. The application does
   * not start without it.
   */
  String scope() default AnnotatedMethod.NO_SCOPE;

  /** Defaults to the bean's class and the method name, so set it before renaming either. */
  String operation() default "";

  /** The values to compare, such as {@code "#{#order.amount}"}. Defaults to all arguments. */
  String[] payload() default {};

  /** The name of a {@link io.claimlock.Codec} bean that stores the result. Defaults to JSON. */
  String codec() default "";

  OnLeaseOver onLeaseOver();

  String lease() default "";

  String maxWait() default "";

  String retention() default "";
}
