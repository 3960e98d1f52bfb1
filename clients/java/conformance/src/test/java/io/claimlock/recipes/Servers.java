package io.claimlock.recipes;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;

import com.zaxxer.hikari.HikariDataSource;
import io.claimlock.Claim;
import io.claimlock.ClaimOptions;
import io.claimlock.Claimlock;
import io.claimlock.OnLeaseOver;
import io.claimlock.TestServer;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.UUID;
import org.springframework.jdbc.core.JdbcTemplate;

/** The PostgreSQL and Claimlock servers that these tests share. They stop with the JVM. */
final class Servers {
  static final Path ROOT = Path.of("../../..");
  static final Process postgres;
  static final String URL;

  /** Bound without listening, so that it refuses connections and nobody else gets its port. */
  static final Socket closedPort = new Socket();

  static {
    try {
      closedPort.bind(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0));
      postgres = new ProcessBuilder(ROOT + "/tests/system/effects/postgres.sh").start();
      String url = postgres.inputReader(UTF_8).readLine();
      if (url == null) {
        throw new IOException(new String(postgres.getErrorStream().readAllBytes(), UTF_8));
      }
      URL = "jdbc:" + url.replace("postgres@", "") + "?user=postgres";
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
  }

  static final TestServer server = TestServer.throwaway();
  static final Claimlock client = new Claimlock(server.settings());
  static final HikariDataSource database = hikari(4, Duration.ofSeconds(30));
  static final JdbcTemplate jdbc = new JdbcTemplate(database);

  private Servers() {}

  static HikariDataSource hikari(int size, Duration limit) {
    var pool = new HikariDataSource();
    pool.setJdbcUrl(URL);
    pool.setMaximumPoolSize(size);
    pool.setConnectionTimeout(limit.toMillis());
    return pool;
  }

  /** Returns the URL of an empty database. */
  static String createDatabase() {
    String name = "test_" + UUID.randomUUID().toString().replace("-", "");
    jdbc.execute("CREATE DATABASE " + name);
    return URL.replace("/postgres?", "/" + name + "?");
  }

  static ClaimOptions takeOver(String key) {
    return ClaimOptions.key(key).onLeaseOver(OnLeaseOver.TAKE_OVER);
  }

  /** Leaves the claim unfinished, so that the next attempt takes over. */
  static <T> T attempt(String key, Claim.StepFunction<Claim, T, ?> work) throws Exception {
    try (var claim = (Claim) client.claim(takeOver(key))) {
      return work.apply(claim);
    }
  }

  static String page() throws IOException {
    return Files.readString(Path.of("../docs/steps.md"));
  }

  /** The page shows the class's source, from its comment on. */
  static void assertDocumented(Class<?> recipe) throws IOException {
    String source =
        Files.readString(Path.of("src/test/java", recipe.getName().replace('.', '/') + ".java"));
    assertThat(page()).contains(source.substring(source.indexOf("/**")));
  }
}
