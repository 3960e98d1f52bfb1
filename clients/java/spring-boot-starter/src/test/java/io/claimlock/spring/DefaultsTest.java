package io.claimlock.spring;

import static io.claimlock.OnLeaseOver.TAKE_OVER;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.fasterxml.jackson.annotation.JsonAlias;
import io.claimlock.Claimlock;
import io.claimlock.Codec;
import io.claimlock.LockOptions;
import io.claimlock.TestServer;
import java.time.Duration;
import java.util.List;
import java.util.UUID;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.http.ResponseEntity;
import org.springframework.test.context.DynamicPropertyRegistry;
import org.springframework.test.context.DynamicPropertySource;
import org.springframework.test.context.junit.jupiter.SpringJUnitConfig;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.support.TransactionTemplate;

/** What is refused or left out by default, in an application that is tested as the README says. */
@Timeout(60)
@SpringJUnitConfig({
  ClaimlockAutoConfiguration.class,
  DefaultsTest.Service.class,
  Shop.Transactions.class
})
class DefaultsTest {
  private static final TestServer server = TestServer.throwaway();

  @Autowired private Claimlock client;
  @Autowired private Service service;
  @Autowired private Shop.Transactions transactions;
  private final String key = UUID.randomUUID().toString();

  record Receipt(@JsonAlias("amount") long cents, String note) {}

  static class Service {
    @Idempotent(key = "#{#key}", scope = "", operation = "pay", onLeaseOver = TAKE_OVER)
    public Receipt pay(String key) {
      throw new AssertionError("the work ran again");
    }

    @Idempotent(key = "#{#key}", scope = "", operation = "sign in", onLeaseOver = TAKE_OVER)
    public ResponseEntity<String> signIn(String key) {
      return ResponseEntity.ok().header("Set-Cookie", "s3cret").header("X-A", "1").body("ok");
    }
  }

  @DynamicPropertySource
  static void claimlock(DynamicPropertyRegistry properties) {
    properties.add("claimlock.endpoint", server::endpoint);
    properties.add("claimlock.tenant", () -> "");
  }

  private String store(String key, String operation, String json) {
    var options = Shop.takeOver(key).operation(operation).json("[\"" + key + "\"]");
    return client.idempotent(options, Codec.TEXT, claim -> json).value();
  }

  private Receipt replay(String json) {
    String own = UUID.randomUUID().toString();
    store(own, "pay", json);
    return service.pay(own);
  }

  @Test
  void aReplayRefusesOnlyARename() {
    assertThatThrownBy(() -> replay("{\"total\": 42, \"note\": \"a\"}"))
        .hasMessageContaining("$.total");
    assertThat(replay("{\"cents\": 42}").cents()).isEqualTo(42);
    assertThat(replay("{\"amount\": 42}").cents()).isEqualTo(42);
    assertThat(replay("{\"cents\": 42, \"note\": null, \"old\": 1}").cents()).isEqualTo(42);
  }

  @Test
  void onlyTheFirstCallerGetsACookie() {
    assertThat(service.signIn(key).getHeaders().get("Set-Cookie")).containsExactly("s3cret");
    assertThat(service.signIn(key).getHeaders().toSingleValueMap()).containsOnlyKeys("X-A");
    assertThat(store(key, "sign in", "")).contains("X-A").doesNotContain("s3cret");
  }

  @Test
  void anEmptyTenantPropertyCountsAsConfigured() {
    client.idempotent(Shop.takeOver(key), Codec.TEXT, claim -> claim.downstreamKey("a"));
  }

  @Test
  void aLockMustOutlastTheTransaction() {
    var lock = LockOptions.resource(key);
    new TransactionTemplate(transactions)
        .executeWithoutResult(status -> {
          assertThatThrownBy(() -> client.withLock(lock, held -> 1))
              .hasMessageContaining("before the open transaction commits");
          assertThatThrownBy(() -> client.withLocks(List.of(lock), Duration.ZERO, held -> 1))
              .hasMessageContaining("before the open transaction commits");
        });
  }

  @Test
  @Transactional
  void aTestsOwnTransactionIsExempt() {
    client.withLock(LockOptions.resource(key), held -> 1);
    assertThat(OpenTransaction.watch().getAsBoolean()).isFalse();
  }
}
