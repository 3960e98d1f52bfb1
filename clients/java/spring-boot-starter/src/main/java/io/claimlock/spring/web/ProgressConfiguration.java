package io.claimlock.spring.web;

import io.claimlock.spring.web.Progress.Stage;
import jakarta.servlet.DispatcherType;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.lang.reflect.Method;
import java.util.ArrayList;
import java.util.function.BiConsumer;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.aop.framework.Advised;
import org.springframework.aop.support.AopUtils;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnWebApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.core.MethodParameter;
import org.springframework.core.Ordered;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.stereotype.Controller;
import org.springframework.util.Assert;
import org.springframework.web.bind.support.WebDataBinderFactory;
import org.springframework.web.context.request.NativeWebRequest;
import org.springframework.web.method.HandlerMethod;
import org.springframework.web.method.support.HandlerMethodArgumentResolverComposite;
import org.springframework.web.method.support.ModelAndViewContainer;
import org.springframework.web.servlet.DispatcherServlet;
import org.springframework.web.servlet.HandlerInterceptor;
import org.springframework.web.servlet.ModelAndView;
import org.springframework.web.servlet.config.annotation.InterceptorRegistry;
import org.springframework.web.servlet.config.annotation.WebMvcConfigurer;
import org.springframework.web.servlet.handler.MappedInterceptor;
import org.springframework.web.servlet.mvc.method.annotation.RequestMappingHandlerAdapter;

/**
 * Reports a request's {@link Progress} through Spring MVC. The hooks come in pairs around code that
 * precedes the handler, so a missing pair can only make the handler count as started.
 */
@AutoConfiguration
@ConditionalOnClass(DispatcherServlet.class)
@ConditionalOnWebApplication(type = ConditionalOnWebApplication.Type.SERVLET)
class ProgressConfiguration implements WebMvcConfigurer {
  private static final String PROGRESS = Progress.class.getName();

  /** Every handler mapping runs such a bean before its other interceptors. */
  @Bean
  MappedInterceptor claimlockHandlerInterceptor() {
    return new MappedInterceptor(
        null,
        new Hook((progress, handler) -> {
          if (progress.handler != null) {
            progress.enter();
          } else {
            progress.handler = handler;
            progress.move(Stage.UNSEEN, Stage.DISPATCHED);
          }
        }));
  }

  @Override
  public void addInterceptors(InterceptorRegistry registry) {
    var first = new Hook((progress, handler) -> progress.move(Stage.DISPATCHED, Stage.PREPARING));
    var last = new Hook((progress, handler) -> progress.move(Stage.PREPARING, Stage.DISPATCHED));
    registry.addInterceptor(first).order(Ordered.HIGHEST_PRECEDENCE);
    registry.addInterceptor(last).order(Ordered.LOWEST_PRECEDENCE);
  }

  /** Runs after the application's beans have added or replaced resolvers. */
  @Bean
  SmartInitializingSingleton claimlockArgumentObserver(
      ObjectProvider<RequestMappingHandlerAdapter> adapters) {
    Assert.state(
        DispatcherServlet.EXCEPTION_ATTRIBUTE.equals(Execution.HANDLED_EXCEPTION),
        "this Spring MVC version has renamed its exception attribute; upgrade the Claimlock starter");
    return () -> {
      for (var adapter : adapters) {
        var resolvers = new ArrayList<>(adapter.getArgumentResolvers());
        resolvers.add(0, new Arguments().addResolvers(resolvers));
        adapter.setArgumentResolvers(resolvers);
        var handlers = new ArrayList<>(adapter.getReturnValueHandlers());
        handlers.add(0, new AsyncResults().addHandlers(handlers));
        adapter.setReturnValueHandlers(handlers);
      }
    };
  }

  /** Has no order, so it runs after those that add advice. It creates no proxies itself. */
  @Bean
  static BeanPostProcessor claimlockAdviceObserver() {
    return new BeanPostProcessor() {
      @Override
      public Object postProcessAfterInitialization(Object bean, String name) {
        if (bean instanceof Advised proxy
            && !proxy.isFrozen()
            // Without a target, as in a messaging gateway, the advice itself does the work.
            && proxy.getTargetClass() != null
            && AnnotatedElementUtils.hasAnnotation(
                AopUtils.getTargetClass(bean), Controller.class)) {
          proxy.addAdvice(0, (MethodInterceptor) ProgressConfiguration::outermost);
          proxy.addAdvice((MethodInterceptor) ProgressConfiguration::innermost);
        }
        return bean;
      }
    };
  }

  @SuppressWarnings("ReferenceEquality")
  private static Object outermost(MethodInvocation invocation) throws Throwable {
    var call = (ProxyMethodInvocation) invocation;
    Progress progress = progressOf(call.getMethod());
    if (progress == null || ((HandlerMethod) progress.handler).getBean() != call.getProxy()) {
      return call.proceed();
    }
    // Not a thread-local, because advice may proceed on another thread.
    call.setUserAttribute(PROGRESS, progress);
    progress.move(Stage.DISPATCHED, Stage.ADVICE);
    Object result = call.proceed();
    // Advice that returns may have scheduled the work, or done it in a fallback.
    progress.enter();
    return result;
  }

  private static Object innermost(MethodInvocation call) throws Throwable {
    if (((ProxyMethodInvocation) call).getUserAttribute(PROGRESS) instanceof Progress progress) {
      Assert.state(progress.enter(), "the request has failed and its idempotency key is free");
      // A scoped proxy's target has advice of its own.
      if (!AopUtils.isAopProxy(call.getThis())) {
        progress.markStarted();
      }
    }
    return call.proceed();
  }

  /** Returns null unless the method is the handler of a protected request. */
  private static Progress progressOf(Method method) {
    Execution execution = Execution.CURRENT.get();
    return execution != null
            && execution.progress.handler instanceof HandlerMethod handler
            && handler.getMethod().equals(method)
        ? execution.progress
        : null;
  }

  private record Hook(BiConsumer<Progress, Object> action) implements HandlerInterceptor {
    @Override
    public boolean preHandle(
        HttpServletRequest request, HttpServletResponse unused, Object handler) {
      Execution execution = Execution.CURRENT.get();
      if (execution != null && request.getDispatcherType() == DispatcherType.REQUEST) {
        action.accept(execution.progress, handler);
      } else if (execution != null) {
        // Whatever forwarded the request may have done the work.
        execution.progress.enter();
      }
      return true;
    }

    @Override
    public void postHandle(
        HttpServletRequest request, HttpServletResponse unused, Object handler, ModelAndView view) {
      Execution execution = Execution.CURRENT.get();
      if (execution != null && handler.equals(execution.progress.handler)) {
        execution.progress.markCalled();
      }
    }
  }

  private static final class Arguments extends HandlerMethodArgumentResolverComposite {
    @Override
    public Object resolveArgument(
        MethodParameter parameter,
        ModelAndViewContainer model,
        NativeWebRequest request,
        WebDataBinderFactory binders)
        throws Exception {
      Progress progress = progressOf(parameter.getMethod());
      try {
        Object argument = super.resolveArgument(parameter, model, request, binders);
        if (progress != null
            && parameter.getParameterIndex() == parameter.getMethod().getParameterCount() - 1) {
          progress.markCalled();
        }
        return argument;
      } catch (Exception e) {
        if (progress != null) {
          progress.move(Stage.DISPATCHED, Stage.PREPARING);
        }
        throw e;
      }
    }
  }
}
