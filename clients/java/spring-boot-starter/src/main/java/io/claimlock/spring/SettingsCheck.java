package io.claimlock.spring;

import io.claimlock.spring.web.IdempotencyFilter;
import java.util.Arrays;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.config.BeanFactoryPostProcessor;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnWebApplication;
import org.springframework.boot.context.properties.bind.DataObjectPropertyName;
import org.springframework.boot.context.properties.source.ConfigurationPropertyName;
import org.springframework.boot.context.properties.source.ConfigurationPropertySources;
import org.springframework.boot.context.properties.source.IterableConfigurationPropertySource;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.context.ApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.core.env.ConfigurableEnvironment;
import org.springframework.core.env.MapPropertySource;
import org.springframework.core.env.SystemEnvironmentPropertySource;
import org.springframework.util.Assert;
import org.springframework.util.CollectionUtils;

/** Stops an application whose settings would silently have no effect. */
@AutoConfiguration(after = ClaimlockAutoConfiguration.class)
@ConditionalOnBean(ClaimlockProperties.class)
@Import(SettingsCheck.Reads.class)
class SettingsCheck {
  private static final ConfigurationPropertyName PREFIX = ConfigurationPropertyName.of("claimlock");
  private static final Class<?> HTTP = ClaimlockProperties.Http.class;

  /** Records which properties the application reads, because those are its own, not typos. */
  static final class Reads extends MapPropertySource implements BeanFactoryPostProcessor {
    final Set<String> names = ConcurrentHashMap.newKeySet();

    Reads() {
      super("claimlockReads", new ConcurrentHashMap<>());
    }

    @Override
    public void postProcessBeanFactory(ConfigurableListableBeanFactory beans) {
      beans
          .getBean("environment", ConfigurableEnvironment.class)
          .getPropertySources()
          .addFirst(this);
    }

    @Override
    public Object getProperty(String key) {
      if (key.startsWith("claimlock.")) {
        names.add(option(ConfigurationPropertyName.adapt(key, '.')));
      }
      return super.getProperty(key);
    }
  }

  @Bean
  SmartInitializingSingleton claimlockPropertyCheck(
      ApplicationContext context, ClaimlockProperties properties, Reads reads) {
    return () -> {
      for (var source : ConfigurationPropertySources.get(context.getEnvironment())) {
        if (source instanceof IterableConfigurationPropertySource names) {
          boolean isVariable =
              source.getUnderlyingSource() instanceof SystemEnvironmentPropertySource;
          for (var name : names.filter(PREFIX::isAncestorOf)) {
            String rest = option(name);
            Assert.state(
                reads.names.contains(rest)
                    || !(isVariable ? isMisspeltVariable(rest) : isMisspelt(rest)),
                "unknown property "
                    + name
                    + "; claimlock has "
                    + fields(ClaimlockProperties.class)
                    + ", and claimlock.http has "
                    + fields(HTTP));
          }
        }
      }
      if (!context.containsBean("claimlockIdempotencyFilter")) {
        Assert.state(
            CollectionUtils.isEmpty(properties.http().paths()),
            "claimlock.http.paths must also be set during AOT processing");
        Assert.state(
            properties.http().onLeaseOver() == null,
            "claimlock.http.on-lease-over protects nothing without paths; add"
                + " claimlock.http.paths=/**, or leave the policy unset or empty");
      }
    };
  }

  @Bean
  @ConditionalOnClass(name = "jakarta.servlet.Filter")
  @ConditionalOnWebApplication(type = ConditionalOnWebApplication.Type.REACTIVE)
  SmartInitializingSingleton claimlockWebFluxCheck(ApplicationContext context) {
    return () -> {
      for (var registration : context.getBeansOfType(FilterRegistrationBean.class).values()) {
        Assert.state(
            !(registration.getFilter() instanceof IdempotencyFilter),
            FilterConfiguration.NO_WEBFLUX);
      }
    };
  }

  private static String option(ConfigurationPropertyName name) {
    return name.subName(1).toString().replaceAll("-|\\[\\d+]", "");
  }

  /** Applications have their own properties, such as claimlock.enabled, so most names pass. */
  private static boolean isMisspelt(String name) {
    if (name.startsWith("http.")) {
      String option = name.substring("http.".length());
      return !option.matches("addr|port|enabled") && !isNear(option, HTTP, 0);
    }
    String last = name.substring(name.lastIndexOf('.') + 1);
    return !isNear(name, ClaimlockProperties.class, 0)
        && (isNear(name.replace(".", ""), ClaimlockProperties.class, 2)
            || last.matches("(http)?(paths|onleaseover)"));
  }

  /** The server, tests and Kubernetes service links also set CLAIMLOCK_* variables. */
  private static boolean isMisspeltVariable(String name) {
    String option = name.replaceAll("^http\\.|\\.", "");
    return name.startsWith("http.") && isNear(option, HTTP, 2) && !isNear(option, HTTP, 0);
  }

  private static boolean isNear(String name, Class<?> type, int edits) {
    return fields(type).stream()
        .anyMatch(field -> isNear(name, field.replace("-", ""), field.length() > 4 ? edits : 0));
  }

  private static boolean isNear(String a, String b, int edits) {
    if (edits < 0 || a.isEmpty() || b.isEmpty()) {
      return a.length() + b.length() <= edits;
    }
    return isNear(a.substring(1), b.substring(1), a.charAt(0) == b.charAt(0) ? edits : edits - 1)
        || isNear(a.substring(1), b, edits - 1)
        || isNear(a, b.substring(1), edits - 1);
  }

  static List<String> fields(Class<?> type) {
    return Arrays.stream(type.getRecordComponents())
        .map(field -> DataObjectPropertyName.toDashedForm(field.getName()))
        .toList();
  }
}
