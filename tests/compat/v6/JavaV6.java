package compat;

import io.claimlock.*;
import io.opentelemetry.api.OpenTelemetry;
import java.net.URI;
import java.sql.SQLException;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import org.postgresql.ds.PGSimpleDataSource;

/**
 * Uses what commit cdc01e61 added to the Java client. It is never edited.
 *
 * <p>It needs application schema 3 in DATABASE_URL. The first try of the mail is lost, so only a resend can deliver it.
 */
public class JavaV6 {
  public record Order(long cents) {}

  public record RenamedOrder(long amount) {}

  static final String MAKE_DUE = "SELECT claimlock_settle(id, NULL) FROM claimlock_unfinished WHERE name = 'v6-java'";
  static final PGSimpleDataSource source = new PGSimpleDataSource();
  static final PoolExecutor<SQLException> pool = (sql, parameters) -> {
    try (var connection = source.getConnection()) {
      return SqlExecutor.of(connection).execute(sql, parameters);
    }
  };
  static final List<String> references = new CopyOnWriteArrayList<>();
  static final CountDownLatch delivered = new CountDownLatch(1);

  static void check(boolean ok) {
    if (!ok) {
      throw new AssertionError();
    }
  }

  static long checkout(Steps steps, Object input) throws Exception {
    try (var tx = source.getConnection()) {
      tx.setAutoCommit(false);
      steps.once(tx, "order", StepCodec.LONG, db -> 1L);
      tx.commit();
    }
    Resendable<Long> mail = Resendable.within(Duration.ofHours(1), reference -> {
      references.add(reference);
      if (references.size() == 1) {
        throw new TimeoutException();
      }
      delivered.countDown();
      return 8L;
    });
    return steps.callOnce(pool, "mail", StepCodec.LONG, mail, reference -> Optional.empty(), null);
  }

  static <T> Resumable<T, Long> define(Class<T> input) {
    return Resumable.of("v6-java", io.claimlock.spring.StepJson.of(input), StepCodec.LONG, JavaV6::checkout).strict();
  }

  static void run(Claimlock client) throws Exception {
    client.idempotent(ClaimOptions.key("k").onLeaseOver(OnLeaseOver.TAKE_OVER), Codec.TEXT, claim -> {
      check(define(Order.class).run(claim, source, new Order(7)) == 8);
      return "";
    });
  }

  public static void main(String[] args) throws Exception {
    var url = URI.create(System.getenv("DATABASE_URL"));
    source.setUrl("jdbc:postgresql://" + url.getHost() + ":" + url.getPort() + url.getPath() + "?user=" + url.getUserInfo());
    StepTracing.enable(OpenTelemetry.noop());
    try (var client = new Claimlock(Settings.fromEnvironment().tenant("v6-java").callTimeout(Duration.ofMinutes(1)))) {
      try {
        run(client);
        check(false);
      } catch (CallPendingException expected) {
        pool.execute(MAKE_DUE, List.of());
      }
      check(define(RenamedOrder.class).resume(source).failed() == 1 && references.size() == 1);

      pool.execute(MAKE_DUE, List.of());
      try (Resumer resumer = Resumer.of(pool, List.of(define(Order.class))).concurrency(2).stopTimeout(Duration.ofMinutes(1)).start()) {
        check(delivered.await(1, TimeUnit.MINUTES));
      }
      run(client);
      check(references.equals(Collections.nCopies(2, references.get(0))));
    }
  }
}
