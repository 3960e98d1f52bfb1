package io.claimlock.recipes;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.io.Resource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.support.TransactionTemplate;

/** Applies Claimlock's schema at startup, before the web server accepts requests. */
@Configuration
class ClaimlockSchema {
  @Bean
  SmartInitializingSingleton applyClaimlockSchema(
      @Value("classpath:db/claimlock.sql") Resource file,
      JdbcTemplate jdbc,
      TransactionTemplate transaction)
      throws IOException {
    String sql = file.getContentAsString(UTF_8);
    return () -> transaction.executeWithoutResult(status -> jdbc.execute(sql));
  }
}
