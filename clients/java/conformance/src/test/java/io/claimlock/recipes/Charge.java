package io.claimlock.recipes;

import com.fasterxml.jackson.annotation.JsonInclude;
import java.util.Objects;

/** A payment's final outcome. The status is only read, because older results have it. */
record Charge(String id, @JsonInclude(JsonInclude.Include.NON_NULL) String status, Boolean paid) {
  Charge {
    // A stored result may be an operator's. As a boolean, a missing member would be a decline.
    Objects.requireNonNull(paid, "the charge is neither paid nor declined");
  }

  static Charge of(String id, String status) {
    return switch (status) {
      case "succeeded" -> new Charge(id, null, true);
      case "declined", "canceled", "requires_payment_method" -> new Charge(id, null, false);
      default -> throw new IllegalStateException("payment " + id + " is still " + status);
    };
  }
}
