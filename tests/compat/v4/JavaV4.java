package compat;

import io.claimlock.*;
import io.claimlock.spring.*;
import java.net.URI;
import java.time.Duration;
import java.util.*;
import org.postgresql.ds.PGSimpleDataSource;
import org.springframework.core.ParameterizedTypeReference;

/**
 * Uses what commit 01565665 added to the Java client. It is never edited.
 *
 * <p>It must replay the typed results which that client stored in DATABASE_URL with RECORD set.
 */
public class JavaV4 {
  static final Map<String, Object> TYPED = Map.of("cents", 7L, "rate", 0.5f);

  static Map<String, Object> stored(Object ignored) {
    check(System.getenv("RECORD") != null);
    return TYPED;
  }

  static void check(boolean ok) {
    if (!ok) {
      throw new AssertionError();
    }
  }

  public static void main(String[] args) throws Exception {
    var url = URI.create(System.getenv("DATABASE_URL"));
    var pool = new PGSimpleDataSource();
    pool.setUrl("jdbc:postgresql://" + url.getHost() + ":" + url.getPort() + url.getPath() + "?user=" + url.getUserInfo());
    var codec = StepJson.of(new ParameterizedTypeReference<Map<String, Object>>() {});
    var settings = Settings.fromEnvironment().tenant("stored-java").callTimeout(Duration.ofMinutes(1));
    try (var client = new Claimlock(settings); var tx = pool.getConnection()) {
      SqlExecutor<java.sql.SQLException> custom = (sql, parameters) -> SqlExecutor.of(tx).execute(sql, parameters);
      client.idempotent(ClaimOptions.key("k").onLeaseOver(OnLeaseOver.TAKE_OVER), Codec.TEXT, claim -> {
        check(claim.callOnce(pool, "charge", codec, JavaV4::stored, reference -> Optional.empty()).equals(TYPED));
        String sent = claim.callOnce(custom, "new charge", StepCodec.TEXT, reference -> reference, Optional::of, Duration.ofHours(1));
        check(sent.equals(claim.reference("new charge")));
        tx.setAutoCommit(false);
        check(claim.once(tx, "order", codec, JavaV4::stored).equals(TYPED));
        check(claim.once(custom, "new order", StepCodec.LONG, () -> 7L, Duration.ofMinutes(1)) == 7);
        tx.commit();
        return "";
      });
      try (var lock = client.lock(LockOptions.resource("report"));
          var group = client.lockAll(List.of(LockOptions.resource("a"), LockOptions.resource("b")), Duration.ZERO)) {
        lock.fence(tx);
        group.fence(custom, Duration.ofMinutes(1));
        tx.commit();
      }
    }
    // Annotations store non-ASCII names in this form.
    check(Names.toAscii("thé").equals("utf8-sha256:da45b8e2d4272d7ea02ee2b79c896cca9ed37722639d8e7fbd4f3fae857886b7"));
  }
}
