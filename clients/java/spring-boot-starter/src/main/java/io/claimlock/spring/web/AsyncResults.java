package io.claimlock.spring.web;

import jakarta.servlet.ServletException;
import jakarta.servlet.ServletResponse;
import java.io.Flushable;
import java.lang.annotation.Annotation;
import java.lang.reflect.Type;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletionStage;
import java.util.stream.Stream;
import org.springframework.core.MethodParameter;
import org.springframework.core.ResolvableType;
import org.springframework.util.Assert;
import org.springframework.web.context.request.NativeWebRequest;
import org.springframework.web.context.request.ServletWebRequest;
import org.springframework.web.context.request.async.WebAsyncTask;
import org.springframework.web.context.request.async.WebAsyncUtils;
import org.springframework.web.method.HandlerMethod;
import org.springframework.web.method.support.HandlerMethodReturnValueHandlerComposite;
import org.springframework.web.method.support.ModelAndViewContainer;
import org.springframework.web.servlet.HandlerExceptionResolver;
import org.springframework.web.servlet.HandlerMapping;
import org.springframework.web.servlet.support.RequestContextUtils;

/**
 * Passes an async controller's result, which Spring MVC drops after a timeout, to a {@link
 * LateResult}.
 */
final class AsyncResults extends HandlerMethodReturnValueHandlerComposite {
  @Override
  public boolean supportsReturnType(MethodParameter type) {
    return Execution.CURRENT.get() != null
        && Stream.of(Callable.class, WebAsyncTask.class, CompletionStage.class)
            .anyMatch(async -> async.isAssignableFrom(type.getParameterType()));
  }

  @Override
  public void handleReturnValue(
      Object value, MethodParameter type, ModelAndViewContainer model, NativeWebRequest request)
      throws Exception {
    LateResult late = Execution.CURRENT.get().lateResult();
    late.renderer = result -> render(result, new ResultType(type, result), late);
    if (value instanceof CompletionStage<?> stage) {
      stage.whenComplete((result, failure) -> late.end(failure == null ? result : failure));
      // With Reactor on the classpath, a timeout cancels this future, which would lose the result.
      value = stage.thenApply(result -> result);
    } else {
      WebAsyncUtils.getAsyncManager(request).registerCallableInterceptor(LateResult.class, late);
    }
    super.handleReturnValue(value, type, model, request);
  }

  private void render(Object result, MethodParameter type, LateResult late) throws Exception {
    Assert.state(
        Stream.of(type.getMethod().getParameterTypes())
            .noneMatch(p ->
                ServletResponse.class.isAssignableFrom(p) || Flushable.class.isAssignableFrom(p)),
        "the handler may have written to the servlet response");
    // Without it, a result that would start more async work fails.
    late.request.setAttribute(WebAsyncUtils.WEB_ASYNC_MANAGER_ATTRIBUTE, null);
    if (result instanceof Throwable failure) {
      renderFailure(failure instanceof Exception e ? e : new ServletException(failure), late);
      return;
    }
    var model = new ModelAndViewContainer();
    super.handleReturnValue(
        result, type, model, new ServletWebRequest(late.request, late.response));
    Assert.state(model.isRequestHandled(), "the result is a view");
  }

  /** An exception handler can choose a status that is stored. */
  private static void renderFailure(Exception failure, LateResult late) {
    late.request.setAttribute(Execution.HANDLED_EXCEPTION, failure);
    late.request.removeAttribute(HandlerMapping.PRODUCIBLE_MEDIA_TYPES_ATTRIBUTE);
    Object handler = late.request.getAttribute(HandlerMapping.BEST_MATCHING_HANDLER_ATTRIBUTE);
    handler = handler instanceof HandlerMethod method ? method.createWithResolvedBean() : handler;
    var beans = RequestContextUtils.findWebApplicationContext(late.request, null);
    for (var resolver :
        beans.getBeanProvider(HandlerExceptionResolver.class).orderedStream().toList()) {
      var view = resolver.resolveException(late.request, late.response, handler, failure);
      // Spring only logs an exception handler's own failure.
      Object missing = late.request.getAttribute(Detached.UNSUPPORTED);
      Assert.state(missing == null, "an exception handler called " + missing);
      if (view != null) {
        Assert.state(view.isEmpty(), "the result is a view");
        return;
      }
    }
    late.response.setStatus(500);
  }

  /** The {@code T} of a controller's {@code Callable<T>} or future. */
  private static final class ResultType extends MethodParameter {
    private final MethodParameter async;
    private final Object result;

    ResultType(MethodParameter async, Object result) {
      super(async.withContainingClass(async.getContainingClass()));
      this.async = async;
      this.result = result;
    }

    @Override
    public Class<?> getParameterType() {
      return result == null
          ? ResolvableType.forType(getGenericParameterType()).toClass()
          : result.getClass();
    }

    @Override
    public Type getGenericParameterType() {
      return ResolvableType.forType(async.getGenericParameterType()).getGeneric().getType();
    }

    @Override
    public <A extends Annotation> A getMethodAnnotation(Class<A> type) {
      return async.getMethodAnnotation(type);
    }

    @Override
    public <A extends Annotation> boolean hasMethodAnnotation(Class<A> type) {
      return async.hasMethodAnnotation(type);
    }
  }
}
