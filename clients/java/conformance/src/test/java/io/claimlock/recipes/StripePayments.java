package io.claimlock.recipes;

import com.stripe.StripeClient;
import com.stripe.exception.ApiConnectionException;
import com.stripe.exception.CardException;
import com.stripe.exception.StripeException;
import com.stripe.model.PaymentIntent;
import com.stripe.model.StripeError;
import com.stripe.net.LiveStripeResponseGetter;
import com.stripe.net.RequestOptions;
import com.stripe.net.StripeRequest;
import com.stripe.net.StripeResponse;
import com.stripe.param.PaymentIntentCreateParams;
import com.stripe.param.PaymentIntentListParams;
import io.claimlock.Claim.StepFunction;
import io.claimlock.NoEffectException;
import io.claimlock.Resendable;
import io.claimlock.recipes.CheckoutConfiguration.Cart;
import java.io.IOException;
import java.net.ConnectException;
import java.net.URI;
import java.net.http.HttpConnectTimeoutException;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse.BodyHandlers;
import java.time.Duration;
import java.util.Optional;
import java.util.Set;

/** Charges a saved card. */
record StripePayments(String apiKey, Duration timeout) implements Provider {
  private static final StripeClient STRIPE =
      new StripeClient(new LiveStripeResponseGetter(new Transport()));
  private static final Set<String> REJECTIONS =
      Set.of(
          "amount_too_small",
          "amount_too_large",
          "invalid_charge_amount",
          "resource_missing",
          "rate_limit",
          "livemode_mismatch",
          "testmode_charges_only",
          "secret_key_required");

  @Override
  public StepFunction<String, Charge, ?> run(Cart cart) {
    return Resendable.within(
        Duration.ofHours(12),
        reference -> charge(reference, cart.cents(), cart.customer(), cart.card()));
  }

  @Override
  public StepFunction<String, Optional<Charge>, ?> recover(Cart cart) {
    return reference -> find(reference, cart.customer());
  }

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
    } catch (StripeException e) {
      if (e instanceof CardException && e.getStripeError().getPaymentIntent() != null) {
        return result(e.getStripeError().getPaymentIntent());
      }
      if (e.getCause() instanceof ConnectException
          || e.getCause() instanceof HttpConnectTimeoutException
          || wasRejected(e)) {
        throw new NoEffectException("Stripe did not begin the payment", e);
      }
      throw e;
    }
  }

  /** Lists the customer's payments, because Stripe's search can miss a new one. */
  Optional<Charge> find(String reference, String customer) throws StripeException {
    var list = PaymentIntentListParams.builder().setCustomer(customer).setLimit(100L).build();
    var payments = STRIPE.v1().paymentIntents().list(list, options().build());
    for (PaymentIntent payment : payments.autoPagingIterable()) {
      if (reference.equals(payment.getMetadata().get("reference"))) {
        return Optional.of(result(payment));
      }
    }
    return Optional.empty();
  }

  /** Whether Stripe refused the request before it began a payment. */
  private static boolean wasRejected(StripeException e) {
    StripeError error = e.getStripeError();
    if (error == null || error.getPaymentIntent() != null || error.getCharge() != null) {
      return false;
    }
    if (e.getStatusCode() == 400 && "idempotency_error".equals(error.getType())) {
      // The key holds an earlier try's reply. If that try may have charged, the call stays pending.
      return true;
    }
    String code = String.valueOf(error.getCode());
    // A deleted card has no code.
    return Set.of(400, 401, 403, 404, 429).contains(e.getStatusCode())
        && (e.getStatusCode() == 401
            || REJECTIONS.contains(code)
            || code.startsWith("parameter")
            || Set.of("amount", "currency").contains(String.valueOf(error.getParam()))
            || String.valueOf(error.getMessage()).contains("detached from a Customer"));
  }

  private RequestOptions.RequestOptionsBuilder options() {
    // After a retry, the last error would say nothing about the first request.
    return RequestOptions.builder()
        .setApiKey(apiKey)
        .setMaxNetworkRetries(0)
        .setReadTimeout((int) timeout.toMillis());
  }

  private static Charge result(PaymentIntent payment) {
    if (payment.getStatus().equals("requires_payment_method")
        && payment.getLastPaymentError() == null) {
      throw new IllegalStateException("payment " + payment.getId() + " has not been tried");
    }
    return Charge.of(payment.getId(), payment.getStatus());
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
