package io.claimlock.recipes;

import io.claimlock.CallPool;
import io.claimlock.Resumable;
import io.claimlock.StepCodec;
import io.claimlock.spring.JpaTransaction;
import io.claimlock.spring.StepJson;
import jakarta.persistence.EntityManager;
import org.springframework.context.annotation.Bean;
import org.springframework.transaction.support.TransactionOperations;

/** The page's checkout, and stubs of the application's types. */
class CheckoutConfiguration {
  record Cart(long id, long cents, String customer, String card) {}

  record Order(Cart cart, String charge) {
    long getId() {
      return cart.id();
    }
  }

  interface Orders {
    Order save(Order order);
  }

  @Bean
  Resumable<Cart, Long> checkout(
      CallPool calls,
      TransactionOperations transactions,
      EntityManager entities,
      Provider provider,
      Orders orders) {
    return Resumable.of(
        "checkout",
        StepJson.of(Cart.class),
        StepCodec.LONG,
        (steps, cart) -> {
          Charge charge =
              steps.callOnceOn(
                  calls,
                  "charge",
                  StepJson.of(Charge.class),
                  provider.run(cart),
                  provider.recover(cart));
          if (!charge.paid()) return null; // A decline is a result. An exception means "try again".
          return transactions.execute(tx ->
              steps.once(
                  new JpaTransaction(entities),
                  "order",
                  StepCodec.LONG,
                  () -> orders.save(new Order(cart, charge.id())).getId()));
        });
  }
}
