package io.claimlock.spring;

import io.claimlock.CallException;
import io.claimlock.Claimlock;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Proxy;
import java.time.Duration;
import java.util.List;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.support.BeanDefinitionRegistry;
import org.springframework.beans.factory.support.RootBeanDefinition;
import org.springframework.context.annotation.ImportBeanDefinitionRegistrar;
import org.springframework.core.env.Environment;
import org.springframework.core.type.AnnotationMetadata;
import org.springframework.util.ClassUtils;

/**
 * Registers the {@code claimlock} health indicator if Actuator is present. Spring Boot 4 moved the
 * health API to another package, so reflection lets one jar support both versions.
 */
final class HealthRegistrar implements ImportBeanDefinitionRegistrar {
  private static final String BEAN = "claimlockHealthIndicator";
  private static final Duration TIMEOUT = Duration.ofSeconds(2);
  private static final List<String> PACKAGES =
      List.of(
          "org.springframework.boot.health.contributor", "org.springframework.boot.actuate.health");

  private final Environment environment;
  private final ClassLoader loader;

  HealthRegistrar(Environment environment, ClassLoader loader) {
    this.environment = environment;
    this.loader = loader;
  }

  @Override
  public void registerBeanDefinitions(AnnotationMetadata unused, BeanDefinitionRegistry registry) {
    boolean byDefault =
        environment.getProperty("management.health.defaults.enabled", Boolean.class, true);
    if (!environment.getProperty("management.health.claimlock.enabled", Boolean.class, byDefault)) {
      return;
    }
    for (String name : PACKAGES) {
      if (ClassUtils.isPresent(name + ".Health", loader)
          && !registry.containsBeanDefinition(BEAN)) {
        Class<?> indicator = ClassUtils.resolveClassName(name + ".HealthIndicator", loader);
        // AOT processing supports a factory method, but not an instance supplier.
        var definition = new RootBeanDefinition(HealthRegistrar.class);
        definition.setUniqueFactoryMethodName("implement");
        definition.setTargetType(indicator);
        definition.getConstructorArgumentValues().addIndexedArgumentValue(0, indicator);
        definition.setAutowireMode(RootBeanDefinition.AUTOWIRE_CONSTRUCTOR);
        registry.registerBeanDefinition(BEAN, definition);
      }
    }
  }

  @SuppressWarnings("ReferenceEquality")
  static <T> T implement(Class<T> indicator, BeanFactory beans) {
    ClassLoader loader = indicator.getClassLoader();
    Class<?> health = ClassUtils.resolveClassName(indicator.getPackageName() + ".Health", loader);
    InvocationHandler handler =
        (proxy, method, args) -> {
          if (method.isDefault()) {
            return InvocationHandler.invokeDefault(proxy, method, args);
          }
          return switch (method.getName()) {
            case "equals" -> proxy == args[0];
            case "hashCode" -> System.identityHashCode(proxy);
            case "toString" -> BEAN;
            default -> check(health, beans);
          };
        };
    return indicator.cast(Proxy.newProxyInstance(loader, new Class<?>[] {indicator}, handler));
  }

  private static Object check(Class<?> health, BeanFactory beans)
      throws ReflectiveOperationException {
    Object builder = health.getMethod("up").invoke(null);
    try {
      beans.getBean(Claimlock.class).ping(TIMEOUT);
    } catch (CallException e) {
      builder.getClass().getMethod("down", Throwable.class).invoke(builder, e);
    }
    return builder.getClass().getMethod("build").invoke(builder);
  }
}
