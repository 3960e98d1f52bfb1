package io.claimlock.conformance;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import com.google.gson.JsonPrimitive;
import com.zaxxer.hikari.HikariDataSource;
import io.claimlock.CallPendingException;
import io.claimlock.CallPool;
import io.claimlock.Claim;
import io.claimlock.Claimlock;
import io.claimlock.LockOptions;
import io.claimlock.NoEffectException;
import io.claimlock.OnLeaseOver;
import io.claimlock.SqlExecutor;
import io.claimlock.StepCodec;
import io.claimlock.spring.web.IdempotencyFilter;
import io.claimlock.spring.web.IdempotencyOptions;
import jakarta.servlet.ServletException;
import jakarta.servlet.http.HttpServlet;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.HttpURLConnection;
import java.net.URI;
import java.net.URLEncoder;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import org.apache.catalina.startup.Tomcat;
import org.apache.tomcat.util.modeler.Registry;
import org.springframework.boot.logging.LogLevel;
import org.springframework.boot.logging.LoggingSystem;
import org.springframework.util.StringUtils;

/** The checkout service of tests/effects. It restarts often, so it has no application context. */
public final class Checkout extends HttpServlet {
  private static final Duration LEASE = Duration.ofSeconds(2);
  private static final StepCodec<JsonElement> JSON =
      StepCodec.json(JsonElement::toString, JsonParser::parseString);
  private static final Claimlock client = new Claimlock();
  private static final HikariDataSource database = new HikariDataSource();
  private static final ExecutorService threads = Executors.newCachedThreadPool();

  public static void main(String[] args) throws Exception {
    // HikariCP would log to stdout.
    LoggingSystem.get(Checkout.class.getClassLoader()).setLogLevel(null, LogLevel.OFF);
    var url = URI.create(System.getenv("DATABASE_URL"));
    database.setJdbcUrl("jdbc:" + url.toString().replace(url.getRawUserInfo() + "@", ""));
    database.setUsername(url.getUserInfo());
    database.setMaximumPoolSize(Integer.parseInt(System.getenv().getOrDefault("POOL_SIZE", "20")));
    database.setMinimumIdle(0);
    database.setConnectionTimeout(5000);
    var options =
        new IdempotencyOptions(OnLeaseOver.TAKE_OVER)
            .scope(Orders::user)
            .claim(claim -> claim.lease(LEASE))
            .onError(
                (error, request) -> {
                  if (error instanceof CallPendingException pending) {
                    send("hook", IdempotencyFilter.requireClaim(request), pending.reference());
                  }
                });

    Registry.disableRegistry();
    var tomcat = new Tomcat();
    // A killed process would leave a temporary directory behind.
    var jar = Path.of(Checkout.class.getProtectionDomain().getCodeSource().getLocation().toURI());
    tomcat.setBaseDir(jar.resolveSibling("tomcat").toString());
    tomcat.setSilent(true);
    tomcat.setPort(0);
    tomcat.getConnector().setProperty("address", "127.0.0.1");
    tomcat
        .addContext("", null)
        .addServletContainerInitializer(
            (classes, context) -> {
              context.addServlet("checkout", new Checkout()).addMapping("/checkout");
              context
                  .addFilter(
                      "idempotency", IdempotencyFilter.registration(client, options).getFilter())
                  .addMappingForUrlPatterns(null, true, "/*");
            },
            null);
    tomcat.start();
    System.out.println("listening on http://127.0.0.1:" + tomcat.getConnector().getLocalPort());
    tomcat.getServer().await();
  }

  @Override
  protected void doPost(HttpServletRequest request, HttpServletResponse response)
      throws IOException, ServletException {
    Claim claim = IdempotencyFilter.requireClaim(request);
    String steps = request.getHeader("X-Steps");
    int rerunAfter = request.getIntHeader("X-Rerun-After");
    if (request.getHeader("X-Cancel") != null) {
      Future<?> actions = threads.submit(() -> runSteps(claim, steps, rerunAfter));
      send("cancel", claim, "");
      actions.cancel(true);
      response.setStatus(503);
      return;
    }
    JsonElement body;
    try {
      body = runSteps(claim, steps, rerunAfter);
      int status = request.getIntHeader("X-Status");
      response.setStatus(status < 0 ? 201 : status);
    } catch (SQLException | RuntimeException e) {
      if (request.getHeader("X-Catch") == null) {
        throw new ServletException(e);
      }
      body = new JsonPrimitive(e.toString());
      response.setStatus(402);
    }
    response.setContentType("application/json");
    response.getOutputStream().write(body.toString().getBytes(UTF_8));
  }

  private static JsonArray runSteps(Claim claim, String steps, int rerunAfter) throws SQLException {
    var results = new JsonArray();
    var held = new ArrayList<Connection>();
    try {
      for (String step : StringUtils.tokenizeToStringArray(steps, ",")) {
        String[] parts = step.split(":", 2);
        String name = parts[1];
        switch (parts[0]) {
          case "send" -> send(name, claim, "");
          case "reference" -> results.add(claim.reference(name));
          case "call" -> results.add(call(claim, name, rerunAfter));
          case "once" -> results.add(transaction(tx -> once(claim, name, tx)));
          case "insert" -> results.add(transaction(tx -> insert(claim, tx)));
          case "hold" -> held.add(database.getConnection());
          case "fence" -> results.add(fence(claim, name));
          default -> throw new IllegalArgumentException("unknown action " + step);
        }
      }
    } finally {
      for (Connection connection : held) {
        connection.close();
      }
    }
    return results;
  }

  private static JsonElement call(Claim claim, String name, int rerunAfter) throws SQLException {
    String timeout = System.getenv("STARVATION_TIMEOUT_MS");
    CallPool pool = CallPool.of(database);
    return claim.callOnce(
        timeout == null ? pool : pool.starvationTimeout(Duration.ofMillis(Long.parseLong(timeout))),
        name,
        JSON,
        reference -> send("charge", claim, reference).orElseThrow(),
        reference -> send("find", claim, reference),
        rerunAfter < 0 ? null : Duration.ofMillis(rerunAfter));
  }

  private static JsonElement once(Claim claim, String name, Connection open) throws SQLException {
    JsonElement result =
        claim.once(
            open,
            name,
            JSON,
            tx -> {
              send("begun", claim, "");
              JsonElement order = insert(claim, tx);
              send("written", claim, "");
              return order;
            });
    send("finished", claim, "");
    return result;
  }

  private static JsonElement fence(Claim claim, String name) throws SQLException {
    try (var lock = client.lock(LockOptions.resource(name).lease(LEASE))) {
      send("locked", claim, "");
      return transaction(
          tx -> {
            lock.fence(tx);
            return insert(claim, tx);
          });
    }
  }

  private static JsonElement transaction(
      Claim.StepFunction<Connection, JsonElement, SQLException> work) throws SQLException {
    try (Connection tx = database.getConnection()) {
      tx.setAutoCommit(false);
      JsonElement result = work.apply(tx);
      tx.commit();
      return result;
    }
  }

  private static JsonElement insert(Claim claim, Connection tx) throws SQLException {
    String sql = "INSERT INTO orders (key) VALUES (?) RETURNING id";
    var order = new JsonObject();
    order.addProperty("order", Long.valueOf(SqlExecutor.of(tx).execute(sql, List.of(claim.key()))));
    return order;
  }

  private static Optional<JsonElement> send(String path, Claim claim, String reference) {
    String query = "?key=" + URLEncoder.encode(claim.key(), UTF_8) + "&reference=" + reference;
    var url = URI.create(System.getenv("PROVIDER_URL") + "/" + path + query);
    try {
      var http = (HttpURLConnection) url.toURL().openConnection();
      http.setRequestProperty("Connection", "close");
      http.setDoOutput(true);
      // The JDK silently retries a POST unless it is streamed.
      http.setFixedLengthStreamingMode(0);
      http.getOutputStream().close();
      int status = http.getResponseCode();
      try (var body = status == 200 ? http.getInputStream() : http.getErrorStream()) {
        return switch (status) {
          case 200 -> Optional.of(JsonParser.parseString(new String(body.readAllBytes(), UTF_8)));
          case 404 -> Optional.empty();
          case 412 -> throw new NoEffectException("the provider refused " + path);
          default -> throw new IOException("the provider responded " + status);
        };
      }
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
  }
}
