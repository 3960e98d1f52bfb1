package io.claimlock.recipes;

import static io.claimlock.StepCodec.TEXT;
import static io.claimlock.recipes.Servers.attempt;
import static io.claimlock.recipes.Servers.database;
import static io.claimlock.recipes.Servers.jdbc;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import io.claimlock.CallPendingException;
import io.claimlock.CallPool;
import io.claimlock.Resumable;
import io.claimlock.SqlExecutor;
import io.claimlock.spring.StepJson;
import java.sql.SQLException;
import java.time.Duration;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.boot.autoconfigure.task.TaskSchedulingAutoConfiguration;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.scheduling.annotation.SchedulingConfiguration;

/** What is specific to Java in resuming. SpringApplicationTest has the transactions. */
@Timeout(120)
class ResumableTest {
  private final String name = UUID.randomUUID().toString();
  private final CallPool calls = CallPool.of(database);

  /** Returns a function with unfinished checkouts that are due, and have been charged. */
  private Resumable<String, String> crashed(int count, Resumable.Body<String, String> rest) {
    for (int i = 0; i < count; i++) {
      assertThatThrownBy(
              () ->
                  attempt(
                      UUID.randomUUID().toString(),
                      claim -> function(null).run(claim, database, "")))
          .isInstanceOf(CallPendingException.class);
    }
    return function(rest);
  }

  private Resumable<String, String> function(Resumable.Body<String, String> rest) {
    Resumable.Body<String, String> body =
        (steps, input) ->
            rest.run(
                steps, steps.callOnceOn(calls, "charge", TEXT, r -> "paid", r -> Optional.empty()));
    jdbc.update("UPDATE claimlock_resumables SET due_at = now() WHERE name = ?", name);
    return Resumable.of(name, TEXT, TEXT, body);
  }

  @ParameterizedTest
  @ValueSource(classes = {SpringResumer.class, Resumer.class})
  void shutdownFinishesOnlyTheRunningFunction(Class<?> recipe) throws Exception {
    Servers.assertDocumented(recipe);
    var started = new CountDownLatch(1);
    var closing = new CountDownLatch(1);
    Thread closer = Thread.currentThread();
    var checkout =
        crashed(
            2,
            (steps, charge) -> {
              started.countDown();
              closing.await();
              while (closer.getState() != Thread.State.TIMED_WAITING) {
                Thread.sleep(10);
              }
              return charge;
            });
    try (var unused = recipe == Resumer.class ? Resumer.start(checkout, calls) : spring(checkout)) {
      started.await();
      closing.countDown();
    }
    assertThat(
            jdbc.queryForList(
                "SELECT tries FROM claimlock_unfinished WHERE name = ?", Integer.class, name))
        .containsExactly(0);
  }

  private AutoCloseable spring(Resumable<?, ?> checkout) {
    var beans = new AnnotationConfigApplicationContext();
    beans.register(SchedulingConfiguration.class, TaskSchedulingAutoConfiguration.class);
    beans.registerBean(SpringResumer.class, checkout, calls);
    beans.refresh();
    return beans;
  }

  @Test
  void withdrawsAfterAnOutage() throws Exception {
    var statements = new AtomicInteger();
    SqlExecutor<SQLException> flaky =
        (sql, parameters) -> {
          // After the intent, confirm, unsent and the first withdrawal fail.
          int number = statements.incrementAndGet();
          if (number >= 2 && number <= 4) {
            throw new SQLException("connection lost", "08006");
          }
          return calls.execute(sql, parameters);
        };
    Resumable.Body<String, String> mail =
        (steps, charge) ->
            steps.callOnce(flaky, "mail", TEXT, r -> "", r -> Optional.empty(), null);
    assertThat(crashed(1, mail).resume(database).failed()).isOne();
    assertThat(function(mail).resume(database).finished()).isOne();
  }

  @Test
  void badInput() {
    var untyped = Resumable.of(name, StepJson.of(Object.class), TEXT, (steps, input) -> "");
    assertThatThrownBy(() -> attempt(name, claim -> untyped.run(claim, calls, 1L)))
        .hasMessageContaining("lose its types");
    assertThatThrownBy(() -> untyped.run(null, calls, 1)).hasMessageContaining("requires a claim");
    assertThatThrownBy(() -> untyped.delay(Duration.ZERO)).hasMessageContaining("at least 1 ms");
  }
}
