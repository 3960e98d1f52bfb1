package io.claimlock.recipes;

import static io.claimlock.recipes.Servers.attempt;
import static io.claimlock.recipes.Servers.database;
import static io.claimlock.recipes.Servers.jdbc;
import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowable;

import com.stripe.Stripe;
import com.stripe.StripeClient;
import com.stripe.param.PaymentIntentCreateParams;
import io.claimlock.CallPendingException;
import io.claimlock.CallPool;
import io.claimlock.NoEffectException;
import io.claimlock.recipes.CheckoutConfiguration.Cart;
import io.claimlock.recipes.CheckoutConfiguration.Orders;
import io.claimlock.recipes.MockProvider.Fault;
import jakarta.persistence.EntityManager;
import jakarta.persistence.EntityManagerFactory;
import java.io.IOException;
import java.io.PrintWriter;
import java.lang.ProcessBuilder.Redirect;
import java.net.ConnectException;
import java.net.HttpURLConnection;
import java.net.URI;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import okhttp3.MediaType;
import okhttp3.OkHttpClient;
import okhttp3.Request;
import okhttp3.RequestBody;
import okio.BufferedSink;
import org.apache.hc.client5.http.impl.classic.HttpClients;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.http.client.HttpComponentsClientHttpRequestFactory;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;
import org.springframework.orm.jpa.SharedEntityManagerCreator;
import org.springframework.orm.jpa.persistenceunit.PersistenceManagedTypes;
import org.springframework.orm.jpa.vendor.HibernateJpaVendorAdapter;
import org.springframework.transaction.support.TransactionTemplate;
import org.springframework.web.client.RestClient;

/** The recipes of "Call a provider", and the defaults that they avoid. */
@Timeout(60)
class ProviderTest {
  private static final Cart CART = new Cart(7, 4200, "cus_1", "pm_1");

  private static Provider recipe(String name, URI url, int seconds) {
    pointStripeAt(url);
    Duration timeout = Duration.ofSeconds(seconds);
    return name.equals("bank")
        ? new Bank(url, timeout)
        : new StripePayments("sk_test_mock", timeout);
  }

  private static void pointStripeAt(URI url) {
    Stripe.enableTelemetry = false;
    Stripe.overrideApiBase(url.toString());
  }

  private static String pay(EntityManagerFactory jpa, Provider provider, String key, long cents)
      throws Exception {
    EntityManager entities = SharedEntityManagerCreator.createSharedEntityManager(jpa);
    Orders orders =
        order -> {
          entities
              .createNativeQuery("INSERT INTO recipes.orders VALUES (?1)")
              .setParameter(1, order.charge())
              .executeUpdate();
          return order;
        };
    var calls = CallPool.of(database);
    var transactions = new TransactionTemplate(new JpaTransactionManager(jpa));
    var checkout =
        new CheckoutConfiguration().checkout(calls, transactions, entities, provider, orders);
    try {
      var cart = new Cart(CART.id(), cents, CART.customer(), CART.card());
      return attempt(key, claim -> checkout.run(claim, calls, cart)) == null
          ? "declined"
          : "ordered";
    } catch (CallPendingException e) {
      return "pending";
    } catch (NoEffectException e) {
      return "no effect";
    }
  }

  /** Runs the shared table of provider replies on the page's checkout. */
  @ParameterizedTest
  @ValueSource(strings = {"bank", "stripe"})
  @Timeout(300)
  void replies(String name) throws Exception {
    jdbc.execute(
        "CREATE SCHEMA IF NOT EXISTS recipes; CREATE TABLE IF NOT EXISTS recipes.orders (charge text)");
    String script = Servers.ROOT + "/tests/system/effects/recipe_provider.py";
    String url = Servers.URL.replace("jdbc:", "") + "&options=-csearch_path%3Drecipes,public";
    Process provider =
        new ProcessBuilder("python3", script, "java", name, url)
            .redirectError(Redirect.INHERIT)
            .start();
    var report = new ArrayList<String>();
    try (var jpa = startJpa();
        var lines = provider.inputReader(UTF_8);
        var outcomes = new PrintWriter(provider.outputWriter(UTF_8), true)) {
      for (String line = lines.readLine(); line != null; line = lines.readLine()) {
        if (line.startsWith("http")) {
          String[] words = line.split(" ", 3);
          Provider recipe = recipe(name, URI.create(words[0]), 20);
          outcomes.println(pay(jpa, recipe, words[1], Long.parseLong(words[2])));
        } else {
          report.add(line);
        }
      }
    }
    assertThat(report).containsExactly("ok");
  }

  private static EntityManagerFactory startJpa() {
    var factory = new LocalContainerEntityManagerFactoryBean();
    factory.setDataSource(database);
    factory.setJpaVendorAdapter(new HibernateJpaVendorAdapter());
    factory.setManagedTypes(PersistenceManagedTypes.of());
    factory.afterPropertiesSet();
    return factory.getObject();
  }

  @ParameterizedTest
  @ValueSource(strings = {"bank", "stripe"})
  void timeoutLeavesTheEffectUnknown(String name) throws Exception {
    try (var provider = new MockProvider(Fault.HANG)) {
      assertThatThrownBy(() -> recipe(name, provider.url(), 1).run(CART).apply("reference"))
          .isNotInstanceOf(NoEffectException.class);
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
    Servers.assertDocumented(Provider.class);
    Servers.assertDocumented(Charge.class);
    Servers.assertDocumented(Bank.class);
    // The page has longer lines than the formatter allows.
    String source =
        Files.readString(Path.of("src/test/java/io/claimlock/recipes/CheckoutConfiguration.java"));
    assertThat(Servers.page())
        .containsIgnoringWhitespaces(
            source.substring(source.indexOf("@Bean"), source.lastIndexOf('}')));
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
