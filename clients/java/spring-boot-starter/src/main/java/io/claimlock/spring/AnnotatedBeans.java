package io.claimlock.spring;

import io.claimlock.Codec;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.stream.Stream;
import org.springframework.aop.Advisor;
import org.springframework.aop.framework.Advised;
import org.springframework.aop.framework.AopProxyUtils;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.config.BeanFactoryPostProcessor;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.core.MethodIntrospector;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils.MethodFilter;

/** Stops the application from starting if it has an annotation that cannot protect its method. */
final class AnnotatedBeans implements BeanPostProcessor, SmartInitializingSingleton {
  private final ConfigurableListableBeanFactory beans;
  private final Map<Class<?>, List<AnnotatedMethod>> methods = new ConcurrentHashMap<>();

  AnnotatedBeans(ConfigurableListableBeanFactory beans) {
    this.beans = beans;
  }

  /** Has no order, so it runs after the post-processors that create and extend proxies. */
  @Override
  public Object postProcessAfterInitialization(Object bean, String name) {
    for (AnnotatedMethod method : methodsOf(AopProxyUtils.ultimateTargetClass(bean))) {
      for (Object layer = bean;
          layer instanceof Advised proxy;
          layer = AopProxyUtils.getSingletonTarget(layer)) {
        new AdviceChain(proxy, method).prepare();
      }
    }
    return bean;
  }

  /** Covers beans that are lazy, were created early, or were proxied for a circular reference. */
  @Override
  public void afterSingletonsInstantiated() {
    for (String name : beans.getBeanDefinitionNames()) {
      Object bean = beans.getSingleton(name);
      Class<?> type =
          bean == null ? beans.getType(name, false) : AopProxyUtils.ultimateTargetClass(bean);
      if (type == null || Modifier.isAbstract(type.getModifiers())) {
        continue;
      }
      for (AnnotatedMethod method : methodsOf(type)) {
        String codec = method.idempotent == null ? "" : method.idempotent.codec();
        method.require(
            codec.isEmpty() || (beans.containsBean(codec) && beans.isTypeMatch(codec, Codec.class)),
            "needs a Codec bean named \"" + codec + "\"");
        // A test's mock has no proxy either, so the cause must be known.
        method.require(
            bean == null || bean instanceof Advised || !isInfrastructure(name, new HashSet<>()),
            "has no proxy, because a post-processor or an advisor needs its bean; inject it @Lazy");
      }
      if (bean != null) {
        postProcessAfterInitialization(bean, name);
      }
    }
  }

  private boolean isInfrastructure(String name, Set<String> seen) {
    Object bean = beans.getSingleton(name);
    return bean instanceof BeanPostProcessor
        || bean instanceof BeanFactoryPostProcessor
        || bean instanceof Advisor
        || Stream.of(beans.getDependentBeans(name))
            .anyMatch(dependent -> seen.add(dependent) && isInfrastructure(dependent, seen));
  }

  private List<AnnotatedMethod> methodsOf(Class<?> type) {
    return methods.computeIfAbsent(ClassUtils.getUserClass(type), AnnotatedBeans::scan);
  }

  private static List<AnnotatedMethod> scan(Class<?> type) {
    // A mock inherits annotations, but not parameter names.
    if (type.getName().startsWith("org.springframework.")
        || type.getName().contains("$MockitoMock")) {
      return List.of();
    }
    MethodFilter isAnnotated =
        method ->
            AnnotatedElementUtils.hasAnnotation(method, Idempotent.class)
                || AnnotatedElementUtils.hasAnnotation(method, Locked.class);
    Set<Method> annotated;
    try {
      annotated = MethodIntrospector.selectMethods(type, isAnnotated);
    } catch (IllegalStateException e) {
      // An unused lazy bean may refer to classes that are absent.
      return List.of();
    }
    return annotated.stream().map(method -> AnnotatedMethod.of(method, type)).toList();
  }
}
