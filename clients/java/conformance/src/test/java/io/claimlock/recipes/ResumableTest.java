package io.claimlock.recipes;

import static io.claimlock.StepCodec.TEXT;
import static io.claimlock.recipes.Servers.attempt;
import static io.claimlock.recipes.Servers.database;
import static io.claimlock.recipes.Servers.jdbc;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowable;

import com.fasterxml.jackson.annotation.JsonAlias;
import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.ObjectMapper;
import io.claimlock.CallPendingException;
import io.claimlock.CallPool;
import io.claimlock.Claimlock;
import io.claimlock.PoolExecutor;
import io.claimlock.Resumable;
import io.claimlock.Resumer;
import io.claimlock.SqlExecutor;
import io.claimlock.StepCodec;
import io.claimlock.spring.ClaimlockAutoConfiguration;
import io.claimlock.spring.StepJson;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.logging.Level;
import java.util.logging.Logger;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;

/** What is specific to Java in resuming. SpringApplicationTest has the transactions. */
@Timeout(120)
class ResumableTest {
  private static final Logger logger = Logger.getLogger("io.claimlock");

  private final String name = UUID.randomUUID().toString();
  private final CallPool calls = CallPool.of(database);

  /** Returns a function with unfinished checkouts that are due, and have been charged. */
  private Resumable<String, String> crashed(int count, Resumable.Body<String, String> rest) {
    for (int i = 0; i < count; i++) {
      assertThatThrownBy(() ->
              attempt(
                  UUID.randomUUID().toString(), claim -> function(null).run(claim, database, "")))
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

  /** tests/system/effects has the rest of the resumer's behaviour. */
  @Test
  void springFinishesTheRunningFunctionsAtShutdown() throws Exception {
    Servers.assertDocumented(ResumerConfiguration.class);
    var started = new CountDownLatch(2);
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
    try (var beans = new AnnotationConfigApplicationContext()) {
      beans.register(ClaimlockAutoConfiguration.class, ResumerConfiguration.class);
      beans.registerBean(Claimlock.class, () -> new Claimlock(Servers.server.settings()));
      beans.registerBean(CallPool.class, () -> calls);
      beans.registerBean(Resumable.class, () -> checkout);
      beans.refresh();
      started.await();
      closing.countDown();
    }
    assertThat(jdbc.queryForList("SELECT id FROM claimlock_unfinished WHERE name = ?", name))
        .isEmpty();
  }

  record Renamed(long amountCents) {}

  record Traced(long amountCents, UUID trace) {
    Traced {
      trace = trace == null ? UUID.randomUUID() : trace;
    }
  }

  record Aliased(@JsonAlias("cents") long amountCents) {}

  record Extended(long cents, String note, Set<Integer> items) {}

  @ParameterizedTest
  @CsvSource(
      delimiter = '|',
      value = {
        "Renamed  | {\"cents\": 4200}                        | $.cents",
        "Traced   | {\"cents\": 4200}                        | $.cents",
        "Extended | {\"cents\": 42.5}                        | $.cents",
        "Extended | {\"cents\": null}                        | $.cents",
        "Extended | {\"cents\": 4200, \"items\": [1, 1]}     | $.items",
        "Extended | {\"cents\": 4200.0, \"items\": [9, 2, 1]}|",
        "Aliased  | {\"cents\": 4200}                        |",
      })
  void changedType(String type, String stored, String lost) throws Exception {
    var mapper = new ObjectMapper().disable(DeserializationFeature.FAIL_ON_UNKNOWN_PROPERTIES);
    StepCodec<?> codec = StepJson.of(Class.forName(getClass().getName() + "$" + type), mapper);
    var log = new ArrayList<String>();
    logger.setLevel(Level.WARNING);
    logger.setFilter(entry -> !log.add(entry.getMessage() + entry.getThrown()));
    try {
      for (boolean isInput : List.of(true, false)) {
        crashed(1, null);
        jdbc.update(
            isInput
                ? "UPDATE claimlock_resumables SET input = ? WHERE name = ?"
                : "UPDATE claimlock_effects SET result = ? WHERE resumable IN"
                    + " (SELECT id FROM claimlock_resumables WHERE name = ?)",
            stored,
            name);
        Resumable<?, String> standard = isInput ? reading(codec, TEXT) : reading(TEXT, codec);
        var lenient = standard.strict(false);
        for (var checkout :
            lost == null ? List.of(standard) : List.of(standard, standard.strict(), lenient)) {
          log.clear();
          function(null);
          assertThat(checkout.resume(calls).finished())
              .isEqualTo(lost == null || checkout.equals(lenient) ? 1 : 0);
          assertThat(log).hasSize(lost == null ? 0 : 1).allMatch(line -> line.contains(lost + ","));
        }
      }
    } finally {
      logger.setFilter(null);
    }
  }

  @ParameterizedTest
  @CsvSource(
      delimiter = '|',
      value = {"{\"amountCents\": 42.5, \"old\": 1} | 1", "{\"cents\": 4200} | 0"})
  void olderFunctionsAndBareStepsRefuseOnlyARename(String stored, int finished) throws Exception {
    StepCodec<Renamed> codec = StepJson.of(Renamed.class);
    crashed(1, null);
    jdbc.update(
        "UPDATE claimlock_resumables SET input = ?, step = step - 'is_strict_by_default'"
            + " WHERE name = ?",
        stored,
        name);
    assertThat(reading(codec, TEXT).resume(calls).finished()).isEqualTo(finished);

    StepCodec<String> raw = StepCodec.json(it -> it, it -> it);
    attempt(name, old -> old.callOnceOn(calls, "a", raw, r -> stored, r -> Optional.empty()));
    Throwable error =
        catchThrowable(() ->
            attempt(
                name,
                claim -> claim.callOnceOn(calls, "a", codec, r -> null, r -> Optional.empty())));
    assertThat(String.valueOf(error)).contains(finished == 1 ? "null" : "$.cents");
  }

  private <I, T> Resumable<I, String> reading(StepCodec<I> input, StepCodec<T> charge) {
    return Resumable.of(
        name,
        input,
        TEXT,
        (steps, cart) -> {
          steps.callOnceOn(calls, "charge", charge, r -> null, r -> Optional.empty());
          return "ordered";
        });
  }

  @Test
  void withdrawsAfterAnOutage() throws Exception {
    var statements = new AtomicInteger();
    PoolExecutor<SQLException> flaky =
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
    SqlExecutor<SQLException> unmarked = (sql, parameters) -> "";
    assertThatThrownBy(() -> Resumer.of(unmarked, List.of(untyped)))
        .hasMessageContaining("needs a pool");
    assertThatThrownBy(() -> Resumer.of(calls, List.of(untyped, untyped)))
        .hasMessageContaining("its own name");
  }
}
