package io.claimlock.spring.web;

import java.lang.reflect.Method;
import java.util.stream.Stream;
import org.springframework.aop.support.AopUtils;
import org.springframework.web.method.HandlerMethod;

/** How close a request has come to the body of its handler. See {@link ProgressConfiguration}. */
final class Progress {
  enum Stage {
    /** Spring MVC has selected no handler. Another servlet may be handling the request. */
    UNSEEN,
    /** In a handler interceptor, or stopped by an argument that cannot be resolved. */
    PREPARING,
    /** In the advice around the handler, such as method security. */
    ADVICE,
    /** The handler is about to be called, or has been. */
    DISPATCHED,
    ENTERED
  }

  volatile Object handler;
  private Stage stage = Stage.UNSEEN;
  private boolean isFreed;

  /** Unlike {@link Stage#ENTERED}, which is the assumption in case of doubt, this is proof. */
  private volatile boolean hasStarted;

  void markStarted() {
    hasStarted = true;
  }

  /** Reports that Spring MVC calls the handler's bean, which is proof unless that is a proxy. */
  void markCalled() {
    if (handler instanceof HandlerMethod method && !AopUtils.isAopProxy(method.getBean())) {
      markStarted();
    }
  }

  /** Whether the body of the controller's method is known to have started. */
  boolean hasStarted(Throwable handled) {
    // No hook precedes a method without parameters, but its exception shows where it was thrown.
    return hasStarted
        || (handled != null
            && handler instanceof HandlerMethod method
            && Stream.of(handled.getStackTrace())
                .anyMatch(frame -> isIn(method.getMethod(), frame)));
  }

  private static boolean isIn(Method method, StackTraceElement frame) {
    return frame.getMethodName().equals(method.getName())
        && frame.getClassName().equals(method.getDeclaringClass().getName());
  }

  synchronized Stage stage() {
    return stage;
  }

  synchronized void move(Stage from, Stage to) {
    stage = stage == from ? to : stage;
  }

  /** Returns false if it is too late, as when advice gave up waiting for another thread. */
  synchronized boolean enter() {
    stage = Stage.ENTERED;
    return !isFreed;
  }

  /** Keeps the handler from starting, and returns true, if it is known not to have started. */
  synchronized boolean prevent() {
    isFreed |= stage == Stage.PREPARING || stage == Stage.ADVICE;
    return isFreed;
  }
}
