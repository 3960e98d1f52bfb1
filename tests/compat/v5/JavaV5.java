package compat;

import io.claimlock.*;
import io.claimlock.spring.*;
import java.net.URI;
import java.time.Duration;
import java.util.*;
import org.postgresql.ds.PGSimpleDataSource;

/**
 * Uses what commit 7cf57a88 added to the Java client. It is never edited.
 *
 * <p>It must finish the function which that client left in DATABASE_URL with RECORD set.
 */
public class JavaV5 {
  public record Order(long cents, String item) {}

  static final boolean RECORD = System.getenv("RECORD") != null;
  static final Order INPUT = new Order((1L << 62) + 1, "thé");
  static final StepCodec<Order> CODEC = StepJson.of(Order.class);
  static final PGSimpleDataSource pool = new PGSimpleDataSource();
  static final CallPool calls = CallPool.of(pool).starvationTimeout(Duration.ofMinutes(1));
  static final List<String> charged = new ArrayList<>();

  static void check(boolean ok) {
    if (!ok) {
      throw new AssertionError();
    }
  }

  static Order checkout(Steps steps, Order order) throws Exception {
    long cents = steps.callOnceOn(calls, "charge", StepCodec.LONG, reference -> {
      charged.add(steps.scope() + steps.key());
      return order.cents();
    }, reference -> Optional.of(order.cents()));
    if (RECORD) {
      throw new java.io.IOException("interrupted");
    }
    try (var tx = pool.getConnection()) {
      tx.setAutoCommit(false);
      var placed = steps.onceWithTimeout(tx, "order", CODEC, db -> new Order(cents, order.item()), Duration.ofMinutes(1));
      tx.commit();
      return placed;
    }
  }

  public static void main(String[] args) throws Exception {
    var url = URI.create(System.getenv("DATABASE_URL"));
    pool.setUrl("jdbc:postgresql://" + url.getHost() + ":" + url.getPort() + url.getPath() + "?user=" + url.getUserInfo());
    var checkout = Resumable.of("stored-java", CODEC, CODEC, JavaV5::checkout).delay(Duration.ofHours(1)).giveUpAfter(Duration.ofDays(2));
    Resumable.Counts counts = checkout.resume(calls, 5, () -> false);
    check(counts.finished() == (RECORD ? 0 : 1) && checkout.resume(pool).failed() == 0);
    try (var client = new Claimlock(Settings.fromEnvironment().tenant("stored-java").callTimeout(Duration.ofMinutes(1)))) {
      for (String key : List.of("stored", "new")) {
        client.idempotent(ClaimOptions.key(key).onLeaseOver(OnLeaseOver.TAKE_OVER), Codec.TEXT, claim -> {
          check(checkout.run(claim, pool, INPUT).equals(INPUT));
          return "";
        });
      }
    } catch (CallPendingException e) {
      if (RECORD) {
        return;
      }
      throw e;
    }
    var played = Rehearsal.rehearse(checkout, INPUT, new Rehearsal.Options().key("k").scope("s").interrupts(true));
    check(played.result().equals(INPUT) && played.steps().equals(List.of("charge", "order")) && played.resumableCalls().isEmpty());
    check(charged.equals(List.of("new", "sk")));
  }
}
