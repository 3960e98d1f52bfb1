package io.claimlock.spring;

import java.lang.annotation.Annotation;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.lang.reflect.Proxy;
import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Future;
import java.util.function.BiFunction;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.support.AopUtils;
import org.springframework.boot.convert.DurationStyle;
import org.springframework.core.GenericTypeResolver;
import org.springframework.core.KotlinDetector;
import org.springframework.core.MethodClassKey;
import org.springframework.core.ReactiveAdapterRegistry;
import org.springframework.core.ResolvableType;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.util.ClassUtils;
import org.springframework.util.ConcurrentReferenceHashMap;

/** The validated {@link Idempotent} and {@link Locked} annotations of a bean's method. */
final class AnnotatedMethod {
  /** A scope that no application can use, so that its absence has a better error than javac's. */
  static final String NO_SCOPE = "\0";

  static final String ENTITY = "org.springframework.http.ResponseEntity";

  private static final Map<MethodClassKey, AnnotatedMethod> CACHE =
      new ConcurrentReferenceHashMap<>();

  final Class<?> targetClass;
  final Method method;
  final ResolvableType resultType;
  final Idempotent idempotent;
  final Locked locked;
  final Template key;
  final Template scope;
  final Template lockName;
  final List<Template> payload = new ArrayList<>();

  AnnotatedMethod(Method invoked, Class<?> targetClass) {
    this.targetClass = targetClass;
    method = AopUtils.getMostSpecificMethod(invoked, targetClass);
    resultType =
        ResolvableType.forType(
            GenericTypeResolver.resolveType(method.getGenericReturnType(), targetClass));
    idempotent = annotation(Idempotent.class);
    locked = annotation(Locked.class);
    require(
        !Modifier.isPrivate(method.getModifiers()) && !Modifier.isStatic(method.getModifiers()),
        "must not be private or static, because a proxy cannot intercept it");
    require(
        !has("jakarta.annotation.PostConstruct") && !has("jakarta.annotation.PreDestroy"),
        "is a lifecycle callback, which bypasses the proxy; call the Claimlock client instead");
    Class<?> result = (returnsEntity() ? resultType.getGeneric() : resultType).toClass();
    require(
        !isAsync(result) && !KotlinDetector.isSuspendingFunction(method),
        "must finish its work before it returns; return the result itself");
    key = idempotent == null ? null : new Template(this, Template.Use.KEY, idempotent.key());
    require(
        idempotent == null || !idempotent.scope().equals(NO_SCOPE),
        "needs a scope: add scope = \"\" to keep its stored keys, which all callers share, or name"
            + " their owner, as in scope = \"#{authentication.name}\"");
    scope = idempotent == null ? null : new Template(this, Template.Use.SCOPE, idempotent.scope());
    lockName = locked == null ? null : new Template(this, Template.Use.LOCK, locked.value());
    if (idempotent != null) {
      for (String value : idempotent.payload()) {
        payload.add(new Template(this, Template.Use.PAYLOAD, value));
      }
      require(
          !idempotent.codec().isEmpty() || !Json.isStream(result),
          "returns a stream, which cannot be replayed; return its content, or set codec");
      checkDurations(idempotent.lease(), idempotent.maxWait(), idempotent.retention());
    }
    if (locked != null) {
      checkDurations(locked.lease(), locked.maxWait(), locked.holdAtLeast(), locked.lockDelay());
      require(
          locked.renew() || !locked.lease().isEmpty(), "has renew = false, so it needs a lease");
      require(
          !hasCron()
              || (!locked.holdAtLeast().isEmpty() && parse(locked.holdAtLeast()).isPositive()),
          "has a cron schedule, so an instance whose clock is behind would run it again; add"
              + " holdAtLeast = \"30s\", or another time that is shorter than its interval");
    }
  }

  static AnnotatedMethod of(MethodInvocation invocation) {
    return of(invocation.getMethod(), AopUtils.getTargetClass(invocation.getThis()));
  }

  static AnnotatedMethod of(Method method, Class<?> type) {
    return CACHE.computeIfAbsent(
        new MethodClassKey(method, type), _ -> new AnnotatedMethod(method, type));
  }

  <A extends Annotation> A annotation(Class<A> type) {
    return AnnotatedElementUtils.findMergedAnnotation(method, type);
  }

  boolean returnsEntity() {
    return resultType.toClass().getName().equals(ENTITY);
  }

  /** By default, names the bean's class, because several beans can inherit one method. */
  String operation(Method invoked) {
    Class<?> type = ClassUtils.getUserClass(targetClass);
    // The name of a generated class differs between processes.
    boolean isGenerated = Proxy.isProxyClass(type) || type.isHidden();
    return idempotent.operation().isEmpty()
        ? ClassUtils.getQualifiedMethodName(
            method, isGenerated ? invoked.getDeclaringClass() : type)
        : idempotent.operation();
  }

  void require(boolean condition, String problem) {
    if (!condition) {
      throw new IllegalStateException(this + " " + problem);
    }
  }

  @Override
  public String toString() {
    return (idempotent == null ? "@Locked " : "@Idempotent ")
        + ClassUtils.getQualifiedMethodName(method);
  }

  /** Applies a duration attribute if it is set. */
  static <O> O with(O options, BiFunction<O, Duration, O> setter, String duration) {
    return duration.isEmpty() ? options : setter.apply(options, parse(duration));
  }

  private static Duration parse(String duration) {
    return DurationStyle.detectAndParse(duration, ChronoUnit.SECONDS);
  }

  private void checkDurations(String... durations) {
    for (String text : durations) {
      try {
        require(text.isEmpty() || !parse(text).isNegative(), "has the negative duration " + text);
      } catch (IllegalArgumentException e) {
        throw new IllegalStateException(this + " has \"" + text + "\"; use a duration like 30s", e);
      }
    }
  }

  private boolean hasCron() {
    return AnnotatedElementUtils.findMergedRepeatableAnnotations(method, Scheduled.class).stream()
        .map(Scheduled::cron)
        .anyMatch(cron -> !cron.isEmpty() && !cron.equals(Scheduled.CRON_DISABLED));
  }

  private boolean has(String annotation) {
    return AnnotatedElementUtils.isAnnotated(method, annotation);
  }

  private static boolean isAsync(Class<?> type) {
    return Future.class.isAssignableFrom(type)
        || CompletionStage.class.isAssignableFrom(type)
        || Callable.class.isAssignableFrom(type)
        || type.getName().startsWith("org.springframework.web.context.request.async.")
        || ReactiveAdapterRegistry.getSharedInstance().getAdapter(type) != null;
  }
}
