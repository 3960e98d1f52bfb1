package io.claimlock.recipes;

import com.stripe.StripeClient;
import com.stripe.exception.ApiConnectionException;
import com.stripe.exception.CardException;
import com.stripe.exception.StripeException;
import com.stripe.model.PaymentIntent;
import com.stripe.net.LiveStripeResponseGetter;
import com.stripe.net.RequestOptions;
import com.stripe.net.StripeRequest;
import com.stripe.net.StripeResponse;
import com.stripe.param.PaymentIntentCreateParams;
import com.stripe.param.PaymentIntentSearchParams;
import io.claimlock.NoEffectException;
import io.claimlock.recipes.Bank.Charge;
import java.io.IOException;
import java.net.ConnectException;
import java.net.URI;
import java.net.http.HttpConnectTimeoutException;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse.BodyHandlers;
import java.time.Duration;
import java.util.Optional;

/** Charges a saved card. Any status other than {@code succeeded} is not a payment yet. */
record StripePayments(String apiKey, Duration timeout) {
  private static final StripeClient STRIPE =
      new StripeClient(new LiveStripeResponseGetter(new Transport()));

  Charge charge(String reference, long cents, String customer, String card) throws StripeException {
    var payment =
        PaymentIntentCreateParams.builder()
            .setAmount(cents)
            .setCurrency("usd")
            .setCustomer(customer)
            .setPaymentMethod(card)
            .setConfirm(true)
            .setOffSession(true)
            .putMetadata("reference", reference);
    RequestOptions options = options().setIdempotencyKey(reference).build();
    try {
      return result(STRIPE.v1().paymentIntents().create(payment.build(), options));
    } catch (CardException e) {
      PaymentIntent declined = e.getStripeError().getPaymentIntent();
      return declined == null ? new Charge(null, "declined") : result(declined);
    } catch (ApiConnectionException e) {
      if (e.getCause() instanceof ConnectException
          || e.getCause() instanceof HttpConnectTimeoutException) {
        throw new NoEffectException("cannot connect to Stripe", e);
      }
      throw e;
    }
  }

  Optional<Charge> find(String reference) throws StripeException {
    var search =
        PaymentIntentSearchParams.builder().setQuery("metadata['reference']:'" + reference + "'");
    var found = STRIPE.v1().paymentIntents().search(search.build(), options().build());
    return found.getData().stream().findFirst().map(StripePayments::result);
  }

  private RequestOptions.RequestOptionsBuilder options() {
    // After a retry, the last error would say nothing about the first request.
    return RequestOptions.builder()
        .setApiKey(apiKey)
        .setMaxNetworkRetries(0)
        .setReadTimeout((int) timeout.toMillis());
  }

  private static Charge result(PaymentIntent payment) {
    return new Charge(payment.getId(), payment.getStatus());
  }

  /** Replaces the SDK's HttpURLConnection, which follows redirects and resends requests. */
  private static final class Transport extends com.stripe.net.HttpClient {
    @Override
    public StripeResponse request(StripeRequest request) throws ApiConnectionException {
      var http =
          HttpRequest.newBuilder(URI.create(request.url().toString()))
              .timeout(Duration.ofMillis(request.options().getReadTimeout()));
      request
          .headers()
          .map()
          .forEach((name, values) -> http.header(name, String.join(",", values)));
      byte[] body = {};
      if (request.content() != null) {
        http.header("Content-Type", request.content().contentType());
        body = request.content().byteArrayContent();
      }
      http.method(request.method().name(), BodyPublishers.ofByteArray(body));
      try {
        var response = Bank.HTTP.send(http.build(), BodyHandlers.ofString());
        var headers = com.stripe.net.HttpHeaders.of(response.headers().map());
        return new StripeResponse(response.statusCode(), headers, response.body());
      } catch (IOException e) {
        throw new ApiConnectionException("the request to Stripe failed", e);
      } catch (InterruptedException e) {
        Thread.currentThread().interrupt();
        throw new ApiConnectionException("the request to Stripe was interrupted", e);
      }
    }
  }
}
