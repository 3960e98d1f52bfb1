package io.claimlock.spring;

import io.claimlock.CallPool;
import io.claimlock.Claimlock;
import io.claimlock.Settings;
import java.lang.annotation.Annotation;
import java.util.List;
import java.util.concurrent.Executor;
import javax.sql.DataSource;
import org.aopalliance.intercept.MethodInterceptor;
import org.springframework.aop.Advisor;
import org.springframework.aop.config.AopConfigUtils;
import org.springframework.aop.support.DefaultPointcutAdvisor;
import org.springframework.aop.support.annotation.AnnotationMatchingPointcut;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.config.BeanDefinition;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.beans.factory.support.BeanDefinitionRegistry;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.context.properties.EnableConfigurationProperties;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.context.annotation.ImportBeanDefinitionRegistrar;
import org.springframework.context.annotation.Role;
import org.springframework.core.Ordered;
import org.springframework.core.type.AnnotationMetadata;
import org.springframework.util.function.SingletonSupplier;

/** Provides the client, the annotations, the servlet filter and the health indicator. */
@AutoConfiguration
@EnableConfigurationProperties(ClaimlockProperties.class)
@Import({
  ClaimlockAutoConfiguration.ProxyRegistrar.class,
  FilterConfiguration.class,
  HealthRegistrar.class,
  StepConfiguration.class
})
public class ClaimlockAutoConfiguration {
  // Inside method security, so that a replay is authorized too, and outside @Transactional, so that
  // the transaction commits first. A lock that is held must not use up a claim.
  private static final int LOCKED_ORDER = Ordered.LOWEST_PRECEDENCE - 200;
  private static final int IDEMPOTENT_ORDER = Ordered.LOWEST_PRECEDENCE - 100;

  @Bean
  @ConditionalOnMissingBean
  Claimlock claimlock(
      ClaimlockProperties properties, ObjectProvider<SettingsCustomizer> customizers) {
    Settings settings = properties.toSettings();
    customizers.orderedStream().forEach(customizer -> customizer.customize(settings));
    return new Claimlock(settings);
  }

  /**
   * Closes the client after executors and schedulers, which may wait for tasks that hold leases,
   * and before the pools, which its last writes need.
   */
  @Bean
  SmartInitializingSingleton claimlockShutdownOrder(ConfigurableListableBeanFactory beans) {
    return () -> {
      for (String client : beans.getBeanNamesForType(Claimlock.class, false, false)) {
        for (String executor : beans.getBeanNamesForType(Executor.class, false, false)) {
          beans.registerDependentBean(client, executor);
        }
        for (Class<?> type : List.of(DataSource.class, CallPool.class)) {
          for (String pool : beans.getBeanNamesForType(type, false, false)) {
            beans.registerDependentBean(pool, client);
          }
        }
      }
    };
  }

  @Bean
  @Role(BeanDefinition.ROLE_INFRASTRUCTURE)
  static Advisor claimlockLockedAdvisor(ObjectProvider<Claimlock> client) {
    var interceptor = new LockedInterceptor(SingletonSupplier.of(client::getObject));
    return advisor(Locked.class, interceptor, LOCKED_ORDER);
  }

  @Bean
  @Role(BeanDefinition.ROLE_INFRASTRUCTURE)
  static Advisor claimlockIdempotentAdvisor(ObjectProvider<Claimlock> client, BeanFactory beans) {
    var interceptor = new IdempotentInterceptor(SingletonSupplier.of(client::getObject), beans);
    return advisor(Idempotent.class, interceptor, IDEMPOTENT_ORDER);
  }

  @Bean
  @Role(BeanDefinition.ROLE_INFRASTRUCTURE)
  static Advisor claimlockMethodEntryAdvisor() {
    return advisor(Idempotent.class, new MethodEntry(), Ordered.LOWEST_PRECEDENCE);
  }

  @Bean
  @Role(BeanDefinition.ROLE_INFRASTRUCTURE)
  static AnnotatedBeans claimlockAnnotatedBeans(ConfigurableListableBeanFactory beans) {
    return new AnnotatedBeans(beans);
  }

  private static Advisor advisor(
      Class<? extends Annotation> annotation, MethodInterceptor interceptor, int order) {
    var pointcut = new AnnotationMatchingPointcut(null, annotation, true);
    var advisor = new DefaultPointcutAdvisor(pointcut, interceptor);
    advisor.setOrder(order);
    return advisor;
  }

  /** Keeps the annotations working even if {@code spring.aop.auto} is false. */
  static final class ProxyRegistrar implements ImportBeanDefinitionRegistrar {
    @Override
    public void registerBeanDefinitions(
        AnnotationMetadata unused, BeanDefinitionRegistry registry) {
      AopConfigUtils.registerAutoProxyCreatorIfNecessary(registry);
    }
  }
}
