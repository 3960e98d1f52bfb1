package io.claimlock.spring;

import com.zaxxer.hikari.HikariDataSource;
import io.claimlock.CallPool;
import java.sql.SQLException;
import javax.sql.DataSource;
import org.springframework.beans.factory.DisposableBean;
import org.springframework.beans.factory.config.BeanDefinition;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Import;
import org.springframework.context.annotation.Role;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;
import org.springframework.util.Assert;
import org.springframework.util.ClassUtils;

/**
 * Provides the rollback rule of {@code once}, the resumers' lifecycle, and on request the pool of
 * {@code callOnce}.
 */
@Import({StepConfiguration.Rollback.class, StepConfiguration.Pool.class, ResumerLifecycle.class})
final class StepConfiguration {
  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(name = "org.springframework.transaction.annotation.RollbackOn")
  static class Rollback {
    @Bean
    @Role(BeanDefinition.ROLE_INFRASTRUCTURE)
    static FailedStep.RuleInstaller claimlockRollbackRule() {
      return new FailedStep.RuleInstaller();
    }
  }

  /** As a bean, its {@code DataSource} would turn off Spring Boot's own, and confuse injection. */
  @Configuration(proxyBeanMethods = false)
  @ConditionalOnProperty("claimlock.call-pool-size")
  static class Pool implements DisposableBean {
    private static final String NEEDS_HIKARI =
        "claimlock.call-pool-size copies the settings of the primary DataSource, which must be a"
            + " single HikariCP pool; otherwise, define a CallPool bean yourself";

    private AutoCloseable dataSource;

    @Bean
    CallPool claimlockCallPool(DataSource primary, ClaimlockProperties properties)
        throws SQLException {
      Integer size = properties.callPoolSize();
      Assert.state(
          size != null && size > 0, "claimlock.call-pool-size must be at least 1, got " + size);
      Assert.state(
          ClassUtils.isPresent("com.zaxxer.hikari.HikariDataSource", Pool.class.getClassLoader())
              && Hikari.canCopy(primary),
          NEEDS_HIKARI);
      DataSource copy = Hikari.copy(primary, size);
      dataSource = (AutoCloseable) copy;
      return CallPool.of(copy);
    }

    @Override
    public void destroy() throws Exception {
      if (dataSource != null) {
        dataSource.close();
      }
    }
  }

  /** A class of its own, because HikariCP is an optional dependency. */
  private static final class Hikari {
    static boolean canCopy(DataSource primary) throws SQLException {
      // A routing data source would reveal only its default target.
      return primary.isWrapperFor(HikariDataSource.class)
          && !primary.isWrapperFor(AbstractRoutingDataSource.class);
    }

    static DataSource copy(DataSource primary, int size) throws SQLException {
      var copy = new HikariDataSource();
      primary.unwrap(HikariDataSource.class).copyStateTo(copy);
      copy.setPoolName("claimlock-calls");
      copy.setMaximumPoolSize(size);
      copy.setMinimumIdle(size);
      copy.setAutoCommit(true);
      return copy;
    }
  }
}
