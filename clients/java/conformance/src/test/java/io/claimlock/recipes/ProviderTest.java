package io.claimlock.recipes;

import static io.claimlock.recipes.Servers.attempt;
import static io.claimlock.recipes.Servers.database;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowable;

import com.stripe.Stripe;
import com.stripe.StripeClient;
import com.stripe.param.PaymentIntentCreateParams;
import io.claimlock.CallPendingException;
import io.claimlock.Claim.StepFunction;
import io.claimlock.NoEffectException;
import io.claimlock.recipes.Bank.Charge;
import io.claimlock.recipes.MockProvider.Fault;
import io.claimlock.spring.StepJson;
import java.io.IOException;
import java.net.ConnectException;
import java.net.HttpURLConnection;
import java.net.URI;
import java.time.Duration;
import java.util.Optional;
import java.util.UUID;
import java.util.stream.Stream;
import okhttp3.MediaType;
import okhttp3.OkHttpClient;
import okhttp3.Request;
import okhttp3.RequestBody;
import okio.BufferedSink;
import org.apache.hc.client5.http.impl.classic.HttpClients;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.Arguments;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.MethodSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.http.client.HttpComponentsClientHttpRequestFactory;
import org.springframework.web.client.RestClient;

/** The recipes of "Call a provider", and the defaults that they avoid. */
@Timeout(60)
class ProviderTest {
  private static final Charge PAID = new Charge("1", "succeeded");

  private final String key = UUID.randomUUID().toString();

  private record Recipe(
      StepFunction<String, Charge, ?> run, StepFunction<String, Optional<Charge>, ?> recover) {}

  private static Recipe recipe(String name, URI url, int seconds) {
    if (name.equals("bank")) {
      var bank = new Bank(url, Duration.ofSeconds(seconds));
      return new Recipe(reference -> bank.charge(reference, 1200), bank::find);
    }
    pointStripeAt(url);
    var stripe = new StripePayments("sk_test_mock", Duration.ofSeconds(seconds));
    return new Recipe(reference -> stripe.charge(reference, 1200, "cus_1", "pm_1"), stripe::find);
  }

  private static void pointStripeAt(URI url) {
    Stripe.enableTelemetry = false;
    Stripe.overrideApiBase(url.toString());
  }

  private Charge pay(Recipe recipe) throws Exception {
    return attempt(
        key,
        claim ->
            claim.callOnce(
                database, "charge", StepJson.of(Charge.class), recipe.run, recipe.recover));
  }

  static Stream<Arguments> cases() {
    return Stream.of("bank", "stripe")
        .flatMap(
            name ->
                Stream.concat(
                    Stream.of(Fault.values()).map(fault -> Arguments.of(name, fault, true)),
                    Stream.of(Arguments.of(name, Fault.RESET, false))));
  }

  @ParameterizedTest
  @MethodSource("cases")
  void chargesOnce(String name, Fault fault, boolean reusesConnection) throws Exception {
    try (var provider = new MockProvider(fault)) {
      Recipe recipe = recipe(name, provider.url(), 20);
      if (reusesConnection) {
        assertThat(recipe.recover.apply("unknown")).isEmpty();
      }
      Charge expected = fault == Fault.DECLINE ? new Charge("1", "requires_payment_method") : PAID;
      if (fault == Fault.NONE || fault == Fault.DECLINE) {
        assertThat(pay(recipe)).isEqualTo(expected);
      } else {
        Recipe first = fault == Fault.HANG ? recipe(name, provider.url(), 1) : recipe;
        assertThatThrownBy(() -> pay(first)).isInstanceOf(CallPendingException.class);
      }
      assertThat(provider.connections).hasSize(1);
      assertThat(pay(recipe)).isEqualTo(expected);
      assertThat(provider.charges).hasSize(1);
    }
  }

  @ParameterizedTest
  @ValueSource(strings = {"bank", "stripe"})
  void refusedConnectionRunsAgain(String name) throws Exception {
    Recipe refused = recipe(name, MockProvider.url(Servers.closedPort.getLocalPort()), 20);
    assertThatThrownBy(() -> pay(refused)).isInstanceOf(NoEffectException.class);
    try (var provider = new MockProvider(Fault.NONE)) {
      assertThat(pay(recipe(name, provider.url(), 20))).isEqualTo(PAID);
      assertThat(provider.charges).hasSize(1);
    }
  }

  /**
   * The control for the recipes' error check: with redirects, a ConnectException proves nothing.
   */
  @Test
  void defaultStripeClientIsRefusedAfterCharging() throws Exception {
    try (var provider = new MockProvider(Fault.REDIRECT)) {
      assertThatThrownBy(() -> post("stripe", provider.url()))
          .hasCauseInstanceOf(ConnectException.class);
      assertThat(provider.charges).hasSize(1);
    }
  }

  @ParameterizedTest
  @CsvSource({
    "urlconnection, RESET, 2",
    "urlconnection streaming, RESET, 1",
    "okhttp, RESET, 2",
    "okhttp no-retry, RESET, 1",
    "okhttp no-retry, UNAVAILABLE, 2",
    "okhttp one-shot, RESET, 1",
    "okhttp one-shot, UNAVAILABLE, 1",
    "httpclient5, UNAVAILABLE, 2",
    "httpclient5 no-retry, UNAVAILABLE, 1",
    "stripe, RESET, 2"
  })
  void clientsThatRetry(String client, Fault fault, int charges) throws Exception {
    try (var provider = new MockProvider(fault)) {
      Throwable error = catchThrowable(() -> post(client, provider.url()));
      assertThat(provider.charges).as("after %s", error).hasSize(charges);
    }
  }

  @Test
  void pageShowsTheRecipes() throws IOException {
    Servers.assertDocumented(Bank.class);
    Servers.assertDocumented(StripePayments.class);
  }

  private static void post(String client, URI url) throws Exception {
    if (client.startsWith("urlconnection")) {
      var http = (HttpURLConnection) url.toURL().openConnection();
      http.setDoOutput(true);
      if (client.endsWith("streaming")) {
        http.setFixedLengthStreamingMode(0);
      }
      http.getOutputStream().close();
      http.getInputStream().close();
    } else if (client.startsWith("okhttp")) {
      var http =
          new OkHttpClient.Builder().retryOnConnectionFailure(!client.endsWith("no-retry")).build();
      var request = new Request.Builder().url(url.toString());
      // It retries on a reused connection.
      http.newCall(request.build()).execute().close();
      http.newCall(request.post(emptyBody(client.endsWith("one-shot"))).build()).execute().close();
    } else if (client.startsWith("httpclient5")) {
      var factory =
          client.endsWith("no-retry")
              ? new HttpComponentsClientHttpRequestFactory(
                  HttpClients.custom().disableAutomaticRetries().build())
              : new HttpComponentsClientHttpRequestFactory();
      RestClient.builder()
          .requestFactory(factory)
          .build()
          .post()
          .uri(url)
          .body("{}")
          .retrieve()
          .toBodilessEntity();
    } else {
      pointStripeAt(url);
      var stripe =
          StripeClient.builder()
              .setApiKey("sk_test_mock")
              .setApiBase(url.toString())
              .setMaxNetworkRetries(0)
              .build();
      stripe.v1().paymentIntents().create(PaymentIntentCreateParams.builder().build());
    }
  }

  private static RequestBody emptyBody(boolean isOneShot) {
    return new RequestBody() {
      @Override
      public MediaType contentType() {
        return null;
      }

      @Override
      public long contentLength() {
        return 0;
      }

      @Override
      public void writeTo(BufferedSink sink) {}

      @Override
      public boolean isOneShot() {
        return isOneShot;
      }
    };
  }
}
