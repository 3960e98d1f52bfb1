package io.claimlock.recipes;

import static io.claimlock.recipes.Servers.attempt;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import io.claimlock.CallPendingException;
import io.claimlock.CallPool;
import io.claimlock.Resumable;
import io.claimlock.StepCodec;
import io.claimlock.spring.StepJson;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Optional;
import java.util.UUID;
import org.junit.jupiter.api.Test;

/** The upgrade notes' variant of the recipes, which also reads the results of 0.5.0. */
class UpgradeTest {
  record Charge(String id, String status, Boolean paid) {
    Charge { // Replaces the record's constructor.
      if (paid == null) {
        paid = of(id, status).paid();
      }
    }

    static io.claimlock.recipes.Charge of(String id, String status) {
      return io.claimlock.recipes.Charge.of(id, status);
    }
  }

  /** Stores a charge with this member, and reads it in a strict function. */
  private static boolean isPaid(String member) throws Exception {
    String key = UUID.randomUUID().toString();
    String json = "{\"id\": null, " + member + "}";
    var calls = CallPool.of(Servers.database);
    StepCodec<String> raw = StepCodec.json(it -> it, it -> it);
    attempt(key, old -> old.callOnceOn(calls, "charge", raw, it -> json, it -> Optional.empty()));
    var codec = StepJson.of(Charge.class);
    Resumable<Long, Charge> read =
        Resumable.of(
            "upgraded",
            StepCodec.LONG,
            codec,
            (steps, cents) ->
                steps.callOnceOn(calls, "charge", codec, it -> null, it -> Optional.empty()));
    return attempt(key, claim -> read.strict().run(claim, calls, 1L)).paid();
  }

  @Test
  void readsBothForms() throws Exception {
    assertThat(isPaid("\"status\": \"succeeded\"")).isTrue();
    assertThat(isPaid("\"status\": \"requires_payment_method\"")).isFalse();
    assertThat(isPaid("\"status\": \"declined\"")).isFalse();
    assertThat(isPaid("\"paid\": true")).isTrue();
    assertThatThrownBy(() -> isPaid("\"status\": \"processing\""))
        .isInstanceOf(CallPendingException.class);
    assertThatThrownBy(() -> isPaid("\"paid\": null")).isInstanceOf(CallPendingException.class);
  }

  @Test
  void pageShowsTheConstructor() throws IOException {
    String page = Files.readString(Servers.ROOT.resolve("CHANGELOG.md"));
    int start = page.indexOf("Charge {");
    assertThat(Path.of("src/test/java/io/claimlock/recipes/UpgradeTest.java"))
        .content()
        .containsIgnoringWhitespaces(page.substring(start, page.indexOf("```", start)));
  }
}
