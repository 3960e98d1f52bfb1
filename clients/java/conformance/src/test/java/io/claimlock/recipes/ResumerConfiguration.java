package io.claimlock.recipes;

import io.claimlock.CallPool;
import io.claimlock.Resumable;
import io.claimlock.Resumer;
import java.util.List;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;

/** The starter starts and stops the resumer with the application. */
@Configuration
class ResumerConfiguration {
  @Bean
  Resumer resumer(CallPool calls, List<Resumable<?, ?>> functions) {
    return Resumer.of(calls, functions);
  }
}
