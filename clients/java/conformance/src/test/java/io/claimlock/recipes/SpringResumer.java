package io.claimlock.recipes;

import io.claimlock.CallPool;
import io.claimlock.Resumable;
import java.sql.SQLException;
import java.util.concurrent.atomic.AtomicBoolean;
import org.springframework.context.event.ContextClosedEvent;
import org.springframework.context.event.EventListener;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.stereotype.Component;

/** Needs {@code @EnableScheduling}, and the function as a bean. */
@Component
class SpringResumer {
  private final Resumable<?, ?> checkout;
  private final CallPool calls;
  private final AtomicBoolean isStopping = new AtomicBoolean();

  SpringResumer(Resumable<?, ?> checkout, CallPool calls) {
    this.checkout = checkout;
    this.calls = calls;
  }

  @Scheduled(fixedDelay = 60_000)
  void resume() throws SQLException {
    checkout.resume(calls, 100, isStopping::get);
  }

  @EventListener(ContextClosedEvent.class)
  void stop() {
    isStopping.set(true);
  }
}
