package io.claimlock.spring;

import io.claimlock.Claimlock;
import io.claimlock.spring.web.IdempotencyFilter;
import io.claimlock.spring.web.IdempotencyOptions;
import java.util.Optional;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Condition;
import org.springframework.context.annotation.ConditionContext;
import org.springframework.context.annotation.Conditional;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.type.AnnotatedTypeMetadata;
import org.springframework.util.Assert;
import org.springframework.util.ClassUtils;

/** Registers the servlet filter if {@code claimlock.http.paths} is set. */
@Configuration(proxyBeanMethods = false)
@Conditional(FilterConfiguration.HasPaths.class)
class FilterConfiguration {
  static final String NO_WEBFLUX =
      "claimlock.http.paths and IdempotencyFilter require a servlet application;"
          + " put claimlock gateway in front of a WebFlux application instead";

  @Bean
  FilterRegistrationBean<IdempotencyFilter> claimlockIdempotencyFilter(
      Claimlock client,
      ClaimlockProperties properties,
      ObjectProvider<IdempotencyOptions.Customizer> customizers) {
    ClaimlockProperties.Http http = properties.http();
    Assert.state(
        http.onLeaseOver() != null,
        "set claimlock.http.on-lease-over to take-over or mark-uncertain");
    var options =
        new IdempotencyOptions(http.onLeaseOver())
            .paths(http.paths().toArray(String[]::new))
            .keyRequired(http.keyRequired())
            .failOpen(http.failOpen())
            .maxBody(Math.toIntExact(http.maxBody().toBytes()))
            .responseRetention(http.responseRetention());
    if (http.methods() != null) {
      options.methods(http.methods().toArray(String[]::new));
    }
    if (http.shared()) {
      options.shared();
    }
    Optional.ofNullable(http.lease()).ifPresent(time -> options.claim(c -> c.lease(time)));
    Optional.ofNullable(http.maxWait()).ifPresent(time -> options.claim(c -> c.maxWait(time)));
    Optional.ofNullable(http.retention()).ifPresent(time -> options.claim(c -> c.retention(time)));
    Optional.ofNullable(http.lateResponseTimeout()).ifPresent(options::lateResponseTimeout);
    customizers.orderedStream().forEach(customizer -> customizer.customize(options));
    return IdempotencyFilter.registration(client, options);
  }

  /** {@code @ConditionalOnProperty} does not see a YAML list. */
  static final class HasPaths implements Condition {
    @Override
    public boolean matches(ConditionContext context, AnnotatedTypeMetadata metadata) {
      var paths = Binder.get(context.getEnvironment()).bind("claimlock.http.paths", String[].class);
      boolean hasPaths = paths.isBound() && paths.get().length > 0;
      Assert.state(
          !hasPaths || ClassUtils.isPresent("jakarta.servlet.Filter", context.getClassLoader()),
          NO_WEBFLUX);
      return hasPaths;
    }
  }
}
